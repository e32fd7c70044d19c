"""Looks up the first message that was sent with a dedup id, without publishing a duplicate."""

from typing import NamedTuple

from raftq.base.batch import dedup_hash
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire import operations as ops
from raftq.client.administration.positions import QueuePosition
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument


class Original(NamedTuple):
    """The first message with a dedup id."""

    position: QueuePosition
    is_unhandled: bool
    """Whether it was cancelled, has expired or was otherwise removed, if its status no longer shows that."""


async def find_original(
    router: Router, seconds: float, queue: str, *, key: bytes | None, dedup_id: str, compares_key: bool
) -> Original | None:
    """Ask the leader of the partition that a send would choose. Raises: RaftqError."""
    info = await router.queue(queue, seconds)
    partition = partition_for(key or dedup_id.encode(), len(info.groups))
    request = ops.FIND_ORIGINAL(
        name=queue, partition=partition, dedup_hash=dedup_hash(dedup_id.encode()), key=key if compares_key else None
    )
    try:
        reply = await router.call(request, seconds, group=info.groups[partition])
    except InvalidArgument:  # The queue may have been created again, with fewer partitions.
        if (await router.queue(queue, seconds, refresh=True)).id == info.id:
            raise
        return await find_original(router, seconds, queue, key=key, dedup_id=dedup_id, compares_key=compares_key)
    if reply["offset"] is None:
        return None
    return Original(QueuePosition(partition, reply["offset"]), is_unhandled=reply.get("unhandled", False))
