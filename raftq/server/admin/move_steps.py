"""Checks that a request belongs to a move that the metadata has started."""

from typing import NamedTuple

from raftq.errors import Busy, InvalidArgument
from raftq.host import Group
from raftq.ids import Partition
from raftq.queue.commands.move import BEGIN, Move
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import operations as ops


class Step(NamedTuple):
    """The group's leader, and a command for the request's partition whose action is yet to be set."""

    group: Group
    command: Move


def lead_step(
    router: Router, request: Request, fields: ops.InMove, *, is_source: bool
) -> Step | None:
    """None if the request was forwarded. Stale metadata is harmless: the group knows which moves have ended.

    Raises: Busy, InvalidArgument.
    """
    if (group := router.lead_or_forward(request, fields["group"])) is None:
        return None
    number, key = fields["move"], (fields["queue"], Partition(fields["partition"]))
    metadata = router.metadata()
    row = metadata.partition_move(number)
    if row is None and all(each.move < number for each in metadata.partition_moves()):
        raise Busy(f"this node does not know move {number} yet", retry_after=0.02)
    if row is None or row.phase != "copying":
        raise InvalidArgument(f"move {number} has ended")
    groups = [each.source if is_source else each.target for each in row.parts if each[:2] == key]
    if groups != [group.group]:
        raise InvalidArgument(f"move {number} does not have that partition in group {group.group}")
    return Step(group, Move(BEGIN, *key, number, row.is_external))
