"""A hybrid logical clock, which gives the timestamps of the messages that a client sends.

See Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks", OPODIS 2014. A time is
the wall clock's if that is ahead, and otherwise one microsecond after the highest time issued or
seen. So a message sent because of a received one has a later time, whichever clock is slow. The
paper keeps a separate counter; microseconds leave room for both parts in one number.

Rules:

1. Times increase, even when the wall clock is set back. The exception is a large forward jump that
   is undone: times return to the wall clock, and stay later than all from before the jump.
2. A received time far ahead of the wall clock is a mistake or was set by its producer, and is
   ignored.
3. A batch has one time, taken when it is closed to further messages. So that time is later than every
   message received before any of the batch's own was sent.
"""

from typing import Final

from raftq.base.env import Clock
from raftq.base.limits import SECOND

AHEAD_US_MAX: Final = 10 * SECOND
"""Synchronized clocks differ by less than this; see rule 2."""


JUMP_US: Final = 60 * SECOND
"""A difference above this counts as a jump; see rule 1."""


class HybridClock:
    """Issues increasing timestamps. All producers and consumers of a client share one."""

    __slots__ = ("_before_jump", "_clock", "_last")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last = 0
        self._before_jump = 0
        """The last time before the latest large gap, which was a jump or a pause."""

    def now(self) -> int:
        """Return a time in microseconds since 1970, later than those issued or seen before (rule 1)."""
        wall, last = self._clock.wall(), self._last
        if wall > last + JUMP_US:
            self._before_jump = last
        elif 0 < self._before_jump < wall < last - JUMP_US:
            last = self._before_jump
        self._last = max(wall, last + 1)
        return self._last

    def now_if_steady(self) -> int | None:
        """Like `now`, but safe on any thread. Return None unless the wall clock alone gives the time."""
        wall = self._clock.wall()
        if not self._last < wall <= self._last + JUMP_US:
            return None
        self._last = wall
        return wall

    def wall(self) -> int:
        """The time of the wall clock alone."""
        return self._clock.wall()

    def saw(self, *times: int) -> None:
        """Advance the clock to the times of received messages."""
        if (latest := max(times)) > self._last:
            limit = self._clock.wall() + AHEAD_US_MAX
            if latest > limit:
                latest = max([self._last, *(time for time in times if time <= limit)])
            self._last = latest
