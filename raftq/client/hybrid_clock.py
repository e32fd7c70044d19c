"""Producer times: close to the wall clock, and never before what this client knows already.

Theory of operation. This is a hybrid logical clock, as in Kulkarni, Demirbas, Madappa, Avva and Leone,
"Logical Physical Clocks", OPODIS 2014. A time is the wall clock's where that is ahead, else one
microsecond after the highest time given or seen. So what was sent because of a received message has a
later time than that message, whosever clock is slow. The paper keeps the wall clock's share and a
counter apart; a clock of microseconds has room for both in one number.

Rules:

1. Times only grow, also when the wall clock is set back. The exception is a large forward jump that
   is undone: times return to the wall clock, and stay later than all from before the jump.
2. A time seen far ahead of the wall clock is somebody's mistake, or was chosen by its producer: it
   must not take this clock along.
3. A batch has one time, taken when it leaves its producer, after all that was received before any of
   its messages was sent.
"""

from typing import Final

from raftq.env import Clock
from raftq.limits import SECOND

AHEAD_MICROS_MAX: Final = 10 * SECOND
"""Machines that keep their clocks at all differ by less; see rule 2."""


JUMP_MICROS: Final = 60 * SECOND
"""A difference above this counts as a jump; see rule 1."""


class HybridClock:
    """One for all producers and consumers of a client."""

    __slots__ = ("_before_jump", "_clock", "_last")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last = 0
        self._before_jump = 0
        """The last time before the latest large gap, which was a jump or a pause."""

    def now(self) -> int:
        """A time in microseconds since 1970, higher than those given or seen before (rule 1)."""
        wall, last = self._clock.wall(), self._last
        if wall > last + JUMP_MICROS:
            self._before_jump = last
        elif 0 < self._before_jump < wall < last - JUMP_MICROS:
            last = self._before_jump
        self._last = max(wall, last + 1)
        return self._last

    def saw(self, time: int) -> None:
        """Somebody else's time, of a message that was received."""
        if self._last < time <= self._clock.wall() + AHEAD_MICROS_MAX:
            self._last = time
