"""Takes a CONTROL request to its executor: the node that the operation's declaration says must run it.

That is the leader of the metadata group, of a queue group or of a partition, or any node. The dispatcher
calls `route` before each handler. It also refuses an operation that needs a higher feature level.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NoReturn

from raftq.base.ids import METADATA_GROUP, PartitionNumber, QueueId
from raftq.base.text.plurals import counted
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Queue
from raftq.broker.queue.commands import Purge, PurgeDead, Redrive, Subscribe, Unsubscribe
from raftq.broker.queue.commands.holds import SetHold
from raftq.broker.queue.commands.offsets import Cancel, SetCursor
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.commands.seek import OrderSeek, Seek
from raftq.broker.queue.commands.set_filter import SetFilter
from raftq.broker.queue.commands.set_policy import SetPolicy
from raftq.broker.queue.commands.sweep import Sweep
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument, ProtocolError, QueueNotFound, UnsupportedVersion

_OF_PARTITION: Final = (
    Cancel
    | OrderSeek
    | Seek
    | Purge
    | PurgeDead
    | Redrive
    | SetCursor
    | SetFilter
    | SetPolicy
    | SetHold
    | Subscribe
    | Sweep
    | Unsubscribe
)
_LEADERS: Final = frozenset({"metadata leader", "group leader", "partition leader"})
_OF_ANY_LOG: Final = {each.name for each in (ops.LOG_EXTENT, ops.LOG_ENTRIES, ops.LOG_SNAPSHOT)}


def route(call: ServerCall, operation: ops.AnyOperation, fields: Mapping[str, Any]) -> None:
    """Check the feature level, and return only on the executor. Elsewhere, forward and end the handler."""
    rule, executor = operation.needs, operation.executor
    # The executor may be too old to know the operation, so this cannot be left to it.
    if rule is not None and not rule.at(call.context.host.identity.level):
        raise UnsupportedVersion(f"{rule.requirement}; `raftq cluster status` shows what the level waits for")
    if executor == "metadata leader" or (operation.name in _OF_ANY_LOG and not fields["group"]):
        call.lead(METADATA_GROUP)
    elif executor == "group leader":
        call.lead(call.router.queue_group(fields["group"]))
    elif executor == "partition leader":
        _lead_partition(call, fields)
    if rule is not None and executor in _LEADERS:
        machine = call.metadata if call.group.group == METADATA_GROUP else call.machine
        if not rule.at(machine.level):
            raise Busy("the feature level is being activated", retry_after=0.1)


def check_partitions(queue: Queue, numbers: Iterable[int]) -> None:
    """Refuse with InvalidArgument if the queue lacks one of these partitions."""
    if any(number >= len(queue.groups) for number in numbers):
        raise InvalidArgument(f"queue {queue.name!r} has {counted(len(queue.groups), 'partition')}")


def _lead_partition(call: ServerCall, fields: Mapping[str, Any]) -> None:
    """Route the request to the leader of its partition's current group.

    The `group` in the request may be outdated, so it counts only if this node does not know the partition.
    """
    key = _partition_of(call, fields)
    call.partition = key or call.partition
    if key is not None and (known := call.context.metadata.group_of(*key)) is not None:
        call.lead_partition(known, *key)
    elif key is None or "group" in fields:
        call.lead(call.router.queue_group(fields["group"]))
    else:
        _refuse_unknown(call, *key)


def _refuse_unknown(call: ServerCall, queue: QueueId, partition: PartitionNumber) -> NoReturn:
    """Fail a request for an unknown partition; the error is retriable only if the partition may yet appear.

    A producer would otherwise try for ever to open an epoch, and never find the next queue of that name.
    """
    if not call.metadata.was_deleted(queue):
        raise Busy(f"partition {partition} of queue {queue} is not known", retry_after=0.1)
    view = call.context.metadata
    if queue in view.closed:  # A deleted queue is closed only if it has moved to another cluster.
        call.fail(view.closed_error(queue))
    call.fail(QueueNotFound(f"queue {queue} was deleted"))


def _partition_of(call: ServerCall, fields: Mapping[str, Any]) -> tuple[QueueId, PartitionNumber] | None:
    """Return the partition that a request names: with a queue's `name` or id, or in a command's `header`."""
    if "name" in fields:
        queue = call.queue(fields["name"])
        check_partitions(queue, [fields["partition"]])
        return queue.queue, PartitionNumber(fields["partition"])
    if "header" not in fields:
        return fields["queue"], PartitionNumber(fields["partition"])
    if type(fields["header"]) is not bytes:
        raise ProtocolError("the header of a command must be bytes")
    command = decode(fields["header"])
    return (command.queue, command.partition) if isinstance(command, _OF_PARTITION) else None
