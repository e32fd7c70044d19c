"""Checks, for the audit `moves`, that a partition is in exactly one Raft group after it has moved.

A move switches when the metadata group decides that the partition now belongs to the target group. If one
group's directory is later replaced by an older copy, the partition is in both groups or in neither. The states
at the ends of both logs are compared, so this shows even after the move's commands were truncated.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Literal

from raftq.base.ids import METADATA_GROUP, QueueId
from raftq.broker.metadata.records import PastMove
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.transit import GONE
from raftq.past.catalog import Catalog
from raftq.past.moves import Stay

End = Literal["not fenced", "departed", "not activated", "activated", "other"]
"""Where a group's log ends in a move. The first two are for its source, the next two for its target."""


def switches(catalog: Catalog) -> list[tuple[QueueId, PastMove]]:
    """The switched moves within the cluster, each with its queue."""
    return [
        (QueueId(queue), move)
        for queue, moves in catalog.moves.items()
        for move in moves
        if move.is_switched and move.source and move.target
    ]


def end_of(machine: QueueMachine, group: int, queue: QueueId, move: PastMove) -> End:
    """Where a log ends in a move. `machine` has applied the whole log of `group`, the move's source or target."""
    if group == move.target:
        phase = Stay(move.target, arrived=move).phase(machine, queue, move.partition)
        if phase == "before":
            return "not activated"
        return "activated" if phase == "during" else "other"
    transit = machine.transit(queue, move.partition)
    if transit is not None and transit.move >= move.move:
        # `transit` is the group's record of the newest move. That of a later one says nothing about this one.
        has_departed = transit.move == move.move and transit.phase == GONE
        return "departed" if has_departed else "other"
    phase = Stay(move.source, left=move).phase(machine, queue, move.partition)
    return "not fenced" if phase == "during" else "other"


def check(
    move: PastMove, ends: Mapping[int, End], unknown_ends: Collection[int], *, has_departed: bool, was_activated: bool
) -> Iterator[tuple[int, str]]:
    """Yield the group and the text of each violation. The flags tell which commands the logs hold.

    The source freezes (fences) the partition, the target activates its copy, and then the source drops its own
    (departs). So the log that is ahead may have been read at any time. The one that is behind must be known to
    its end, or it may just have been read too early; `unknown_ends` has the groups that are not.
    """
    source = ends.get(move.source)
    target = ends.get(move.target)
    if source == "departed":
        has_departed = True
    if target == "activated":
        was_activated = True
    is_absent = target == "not activated" and not was_activated
    if has_departed and is_absent and move.target not in unknown_ends:
        text = f"the partition has left this group, but group {move.target} has not activated it"
        yield move.source, text
    if was_activated and source == "not fenced" and move.source not in unknown_ends:
        text = f"the partition was activated here, but group {move.source} has not given it up"
        yield move.target, text


def may_have_lost_entries(catalog: Catalog, move: PastMove) -> bool:
    """Whether an operator has abandoned one of the move's groups, or recovered it by force."""
    for group_id in (METADATA_GROUP, move.source, move.target):
        group = catalog.groups.get(group_id)
        if group is None or group.since or group.generation:
            return True
    return False
