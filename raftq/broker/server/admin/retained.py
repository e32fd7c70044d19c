"""Keeps `delete_queue` from deleting a log that retains messages, unless it is forced."""

from raftq.base import levels
from raftq.base.wire import operations as ops
from raftq.base.wire.control import DEFAULT_SUBSCRIPTION
from raftq.base.wire.refusals import has_readers, retained_refusal
from raftq.broker.metadata import Queue
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.server_call import ServerCall


async def check_nothing_retained(call: ServerCall, queue: Queue) -> None:
    """Refuse with QueueNotEmpty if readers can get a message. Raises: WireError if a group does not respond."""
    view = call.context.metadata
    if not levels.KEPT_LOGS.at(call.context.host.identity.level):
        return
    # The messages of a closed queue are in another cluster.
    if queue.queue in view.closed or not has_readers(queue.config, view.state_of(queue)):
        return
    # A retry finds the queue sealing, when it is too late to refuse.
    if queue.state == "sealing":
        return
    parts = [ops.GROUP_DESCRIBE(**part, only=DEFAULT_SUBSCRIPTION) for part in by_group(queue)]
    replies = await call.cluster.gather(parts)
    if refusal := retained_refusal(queue.name, [row for reply in replies for row in reply["partitions"]]):
        raise refusal
