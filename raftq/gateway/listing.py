"""Lists queue names in order, in a cluster or a federation, without fetching every queue.

SQS's `ListQueues` and `ListDeadLetterSourceQueues` page through these names.
"""

from typing import Final

from raftq.base.wire import operations as ops
from raftq.client.internal.requests import lacks_operation
from raftq.errors import RaftqError, UnsupportedVersion
from raftq.federation.internal.requests import fetch_names
from raftq.gateway.federation import GatewayClient

_ALL: Final = 1 << 32


async def queue_names(
    client: GatewayClient, *, prefix: str = "", after: str = "", limit: int = _ALL, dead_letter_queue: str | None = None
) -> list[str]:
    """Return up to `limit` names with this prefix that sort after `after`.

    With `dead_letter_queue`, only the queues that forward to it count. An older cluster lists all queues instead.
    """
    if not prefix.isascii() or len(prefix) > ops.NAME_PART_MAX:
        return []
    after = "".join(min(each, "\x7f") for each in after[: ops.NAME_PART_MAX])
    wanted = ops.GetNames(prefix=prefix, after=after, limit=limit)
    try:
        return await fetch_names(client, wanted, dead_letter_queue)
    except RaftqError as error:
        if not (lacks_operation(error) or isinstance(error, UnsupportedVersion)):
            raise
    queues = await client.list_queues()
    if dead_letter_queue:
        names = (q.name for q in queues if q.config.get("dead_letter_queue") == dead_letter_queue)
    else:
        names = (each.name for each in queues if each.state != "deleting")
    return sorted(name for name in names if name > after and name.startswith(prefix))[:limit]
