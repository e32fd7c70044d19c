"""Says where numbers go on after history has gone back, by a restore, a promotion or a recovery.

Programs still hold offsets, versions and fencing tokens from the lost time, and nobody knows how far those went.
One backup can also be restored twice. So numbers jump to a *floor* that follows the wall clock, which is all that
the two histories share. `docs/decisions/0082-numbers-go-forward.md` has the reasons.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import GENERATION_OFFSETS, MAX_GENERATION

OFFSETS_PER_MICROSECOND: Final = 4
"""How fast the floor rises. A partition that averaged more since its last jump would be above the next floor."""
FIRST_FLOOR: Final = (MAX_GENERATION + 1) * GENERATION_OFFSETS
"""Above every offset of a group that was abandoned below feature level 10."""
FIRST_FLOOR_US: Final = 1_735_689_600_000_000
"""The start of 2025. The floor stays below 2**53, and so exact as a JSON number, until 2080."""
LAST_FLOOR: Final = 2**53 - 10 * GENERATION_OFFSETS
"""A clock that is far ahead gets no higher floor, because offsets never come back."""


class Jump(NamedTuple):
    """The offsets [start, stop) of a partition, which have no messages.

    `start` is the end of the surviving history, and `stop` the offset of the first new message.
    """

    start: int
    stop: int

    def has_lost(self, position: int) -> bool:
        """Whether a reader whose next offset is `position` has read a message of the lost time."""
        return self.start < position < self.stop


class Jumps(tuple[Jump, ...]):
    """All jumps of a partition, ascending.

    Adjacent ones stay apart, because the position between them is in the surviving history.
    """

    __slots__ = ()

    @classmethod
    def of(cls, rows: Iterable[Sequence[int]]) -> "Jumps":
        """Read pairs of start and stop, as snapshots and replies have them."""
        return cls(Jump(start, stop) for start, stop in rows)

    def rows(self) -> list[list[int]]:
        return [list(jump) for jump in self]

    def covers(self, offset: int) -> bool:
        """Whether this offset is in a jump, and so is that of no message."""
        return any(start <= offset < stop for start, stop in self)

    def has_lost(self, position: int) -> bool:
        """Whether a reader whose next offset is `position` has read a message of a lost time."""
        return any(jump.has_lost(position) for jump in self)

    def skip(self, offset: int) -> int:
        """The lowest offset from `offset` on that is in no jump."""
        for start, stop in self:
            if start <= offset < stop:
                offset = stop
        return offset

    def skip_back(self, end: int) -> int:
        """The offset after the highest one below `end` that is in no jump, or else 0."""
        for start, stop in reversed(self):
            if start < end <= stop:
                end = start
        return end

    def is_at_end(self, position: int, end: int) -> bool:
        """Whether `position` is in the surviving history, and no message follows it before `end`."""
        return position == end or (self.skip(position) == end and not self.has_lost(position))

    def covered(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, stop) that are in jumps, ascending."""
        for jump in self:
            if (low := max(jump.start, start)) < (high := min(jump.stop, stop)):
                yield low, high

    def missing(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, stop) that are in no jump, ascending."""
        for low, high in self.covered(start, stop):
            if start < low:
                yield start, low
            start = high
        if start < stop:
            yield start, stop

    def newest(self, offsets: range, count: int) -> range:
        """The end of `offsets` that has their last `count` messages."""
        for start, stop in reversed(list(self.missing(offsets.start, offsets.stop))):
            if stop - start >= count:
                return range(stop - count, offsets.stop)
            count -= stop - start
        return offsets

    def skipped_between(self, start: int, stop: int) -> int:
        """The number of offsets in [start, stop) that are in jumps."""
        return sum(high - low for low, high in self.covered(start, stop)) if self else 0

    def messages_between(self, start: int, stop: int) -> int:
        """`stop - start`, less the offsets that are in jumps."""
        return stop - start - self.skipped_between(start, stop)

    def advance(self, position: int, messages: int) -> int:
        """The lowest position that is this many messages after `position`."""
        end = position + messages
        for start, stop in self:
            if (low := max(start, position)) < min(stop, end):
                end += stop - low
        return end


NO_JUMPS: Final = Jumps()


def stop_after(end: int, floor: int) -> int:
    """Where a jump from `end` stops. It is the floor, unless a clock is behind or was ahead at an earlier jump."""
    if floor > end:
        return floor
    # The remainder still rises with the clock, so that two restores of one backup differ.
    return end + GENERATION_OFFSETS + floor % GENERATION_OFFSETS


def floor_at(wall_us: int) -> int:
    """The lowest offset or delivery number that no history can have used before that time."""
    return min(FIRST_FLOOR + max(wall_us - FIRST_FLOOR_US, 0) * OFFSETS_PER_MICROSECOND, LAST_FLOOR)
