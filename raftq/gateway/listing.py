"""Lists queue names in order, in a cluster or a federation, without fetching every queue.

SQS's `ListQueues` and `ListDeadLetterSourceQueues` page through these names.
"""

from typing import Final

from raftq.base.wire import operations as ops
from raftq.federation.internal.requests import fetch_names
from raftq.gateway.federation import GatewayClient

_ALL: Final = 1 << 32


async def queue_names(
    client: GatewayClient, *, prefix: str = "", after: str = "", limit: int = _ALL, dead_letter_queue: str | None = None
) -> list[str]:
    """Return up to `limit` names with this prefix that sort after `after`.

    With `dead_letter_queue`, only the queues that forward to it count.
    """
    if not prefix.isascii() or len(prefix) > ops.NAME_PART_MAX:
        return []
    after = "".join(min(each, "\x7f") for each in after[: ops.NAME_PART_MAX])
    wanted = ops.GetNames(prefix=prefix, after=after, limit=limit)
    return await fetch_names(client, wanted, dead_letter_queue)
