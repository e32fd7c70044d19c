"""The replicated progress of matching stored messages against a filter. `administration.matching` has the rules."""

from dataclasses import dataclass, field
from typing import Any

from raftq.broker.queue.structures.chunks import Steps
from raftq.broker.queue.structures.ranges import RangeSet


@dataclass(slots=True, eq=False)
class Matching:
    """What the leaders have found out for a filtered subscription that is getting its backlog."""

    filter: str
    """The filter at the beginning. A later change applies to new messages only."""
    cursor: int
    """The messages below this offset have been matched."""
    stop: int
    room_messages: int
    room_bytes: int
    """Bounds on what the subscription is yet to get. Admission keeps that much of the queue's limits free."""
    wanted: RangeSet = field(default_factory=RangeSet)
    """The matches below `cursor` that the subscription has not got yet."""
    foreign: RangeSet = field(default_factory=RangeSet)
    """The matches that are for another subscription."""

    @property
    def needs_leader(self) -> bool:
        return self.cursor < self.stop

    def encoded(self) -> list[Any]:
        scalars = [self.filter, self.cursor, self.stop, self.room_messages, self.room_bytes]
        return [*scalars, self.wanted.chunks(), self.foreign.chunks()]


def restore_matching(subscription: Any, values: list[Any]) -> Steps:
    *scalars, wanted, foreign = values
    matching = subscription.matching = Matching(*scalars)
    yield from matching.wanted.restore(*wanted)
    yield from matching.foreign.restore(*foreign)
