"""Checks that a partition is in exactly one group after a move has switched.

The states at the ends of both logs are compared, so compaction hides nothing.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Literal

from raftq.ids import METADATA_GROUP, QueueId
from raftq.metadata.records import PastMove
from raftq.past.catalog import Catalog
from raftq.past.moves import Stay
from raftq.queue.machine import QueueMachine
from raftq.queue.state.transit import GONE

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
    """`machine` has applied the whole log of `group`, which is the move's source or target."""
    where = queue, move.partition
    if group == move.target:
        phase = Stay(move.target, move).phase(machine, *where)
        return (
            "not activated" if phase == "before" else "activated" if phase == "during" else "other"
        )
    transit = machine.transit(*where)
    if transit is not None and transit.move >= move.move:
        return "departed" if (transit.move, transit.phase) == (move.move, GONE) else "other"
    is_here = Stay(move.source, None, move).phase(machine, *where) == "during"
    return "not fenced" if is_here else "other"


def check(
    move: PastMove,
    ends: Mapping[int, End],
    unknown_ends: Collection[int],
    *,
    has_departed: bool,
    was_activated: bool,
) -> Iterator[tuple[int, str]]:
    """The group and the text of a violation. The flags tell which commands the logs hold.

    The source is fenced before the target activates, and departs after that. So one log may be
    read at any time, but the other must be known to its end.
    """
    source, target = ends.get(move.source), ends.get(move.target)
    has_departed |= source == "departed"
    was_activated |= target == "activated"
    is_absent = target == "not activated" and not was_activated
    if has_departed and is_absent and move.target not in unknown_ends:
        text = f"the partition has left this group, but group {move.target} has not activated it"
        yield move.source, text
    if was_activated and source == "not fenced" and move.source not in unknown_ends:
        text = f"the partition was activated here, but group {move.source} has not given it up"
        yield move.target, text


def may_have_lost_entries(catalog: Catalog, move: PastMove) -> bool:
    """Whether an operator has abandoned one of the move's groups, or recovered it by force."""
    groups = (catalog.groups.get(each) for each in (METADATA_GROUP, move.source, move.target))
    return any(each is None or each.since or each.generation for each in groups)
