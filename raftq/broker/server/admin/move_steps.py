"""Checks that a request to export or import a partition belongs to a move that the metadata has started."""

from raftq.base.ids import PartitionNumber
from raftq.base.wire import operations as ops
from raftq.broker.queue.commands.move import BEGIN, Move
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument


def move_command(call: ServerCall, fields: ops.InMove, *, is_source: bool) -> Move:
    """Return a `Move` command for the request's partition. Its action is BEGIN, which callers may replace.

    Stale metadata is harmless: the group knows which moves have ended.
    Raises: Busy, InvalidArgument.
    """
    number, key = fields["move"], (fields["queue"], PartitionNumber(fields["partition"]))
    metadata, group = call.metadata, call.group.group
    row = metadata.partition_move(number)
    if row is None and all(each.move < number for each in metadata.partition_moves()):
        raise Busy(f"this node does not know move {number} yet", retry_after=0.02)
    if row is None or row.phase != "copying":
        raise InvalidArgument(f"move {number} has ended")
    groups = [each.source if is_source else each.target for each in row.parts if each[:2] == key]
    if groups != [group]:
        raise InvalidArgument(f"move {number} does not have that partition in group {group}")
    return Move(BEGIN, *key, number, row.is_external)
