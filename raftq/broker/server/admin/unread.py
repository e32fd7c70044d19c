"""Keeps `delete_queue` from deleting a log while a reader's cursor is behind, unless it is forced."""

from raftq.base.wire import operations as ops
from raftq.base.wire.control import DEFAULT_SUBSCRIPTION
from raftq.base.wire.cursors import has_readers, unread_error, unread_text
from raftq.broker.metadata import Queue
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.server_call import ServerCall


async def check_cursors(call: ServerCall, queue: Queue) -> None:
    """Refuse with QueueNotEmpty if a reader would miss messages. Raises: WireError if a group does not respond."""
    view = call.context.metadata
    # The readers of a closed queue are in another cluster, with copies of their cursors.
    if queue.queue in view.closed or not has_readers(queue.config, view.state_of(queue)):
        return
    # A retry finds the queue sealing, when it is too late to refuse.
    if queue.state == "sealing":
        return
    parts = [ops.GROUP_DESCRIBE(**part, only=DEFAULT_SUBSCRIPTION) for part in by_group(queue)]
    replies = await call.cluster.gather(parts)
    if problem := unread_text([row for reply in replies for row in reply["partitions"]]):
        raise unread_error(queue.name, problem)
