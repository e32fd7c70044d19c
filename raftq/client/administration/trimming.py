"""Trims a log. The request names the queue's id, or a retry could delete messages of a queue created again."""

from raftq.base.partial_effects import after_effect
from raftq.base.wire import operations as ops
from raftq.client.compat import older_nodes
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, ProtocolError, QueueNotFound


async def trim_log(router: Router, seconds: float, fields: ops.Trim) -> None:
    """Trim the log that has this name when the call begins. Raises: RaftqError."""
    info = await router.recent_queue(fields["name"], seconds)
    by_name = ops.TRIM(**fields)
    try:
        await router.call(ops.Call[ops.Empty](by_name, id=info.id), seconds, no_retry=(QueueNotFound,))
    except InvalidArgument as error:
        if not older_nodes.lacks_field(error, "id"):
            raise
        with after_effect(has_effect=error.outcome == "unknown"):
            await router.call(by_name, seconds)
    except ProtocolError as error:
        if older_nodes.lacks_operation(error):
            raise older_nodes.too_old("trimming needs raftq 0.5") from error
        raise
