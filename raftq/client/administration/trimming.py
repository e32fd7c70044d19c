"""Trims a log. The request names the queue's id, or a retry could delete messages of a queue created again."""

from raftq.base.bare_offsets import only_partition
from raftq.base.wire import operations as ops
from raftq.client.transport.routing import Router
from raftq.errors import QueueNotFound


async def trim_log(
    router: Router, seconds: float, name: str, *, partition: int | None, before: int, force: bool
) -> None:
    """Trim the log that has this name when the call begins. Raises: RaftqError."""
    if partition is None:
        info = await router.current_queue(name, seconds)  # Older metadata may lack the partition that is meant.
        partition = only_partition(name, len(info.groups))
    else:
        info = await router.recent_queue(name, seconds)
    request = ops.TRIM(name=name, partition=partition, before=before, force=force)
    await router.call(ops.Call[ops.Empty](request, id=info.id), seconds, no_retry=(QueueNotFound,))
