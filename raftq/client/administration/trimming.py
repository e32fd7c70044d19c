"""Trims a log. The request names the queue's id, or a retry could delete messages of a queue created again."""

from raftq.base.wire import operations as ops
from raftq.client.transport.routing import Router
from raftq.errors import QueueNotFound


async def trim_log(router: Router, seconds: float, fields: ops.Trim) -> None:
    """Trim the log that has this name when the call begins. Raises: RaftqError."""
    info = await router.recent_queue(fields["name"], seconds)
    await router.call(ops.Call[ops.Empty](ops.TRIM(**fields), id=info.id), seconds, no_retry=(QueueNotFound,))
