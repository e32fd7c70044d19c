"""A simulated machine's monotonic and wall clocks: virtual time with an offset, a rate and jumps.

`monotonic` never goes back, even when the rate changes. The rate is in parts per million (500,000
is half speed) and affects only clock readings: the loop's timers still run on virtual time, as a
real machine's timers stay close to real time.
"""

from raftq.base.ids import Micros
from raftq.sim.environment.loop import SimLoop

RATE_ONE = 1_000_000

NO_OFFSET = Micros(0)
EPOCH = Micros(1_800_000_000 * RATE_ONE)
"""The wall time at which every simulation starts, in January 2027."""


class SimClock:
    """The `Clock` of one machine. It outlives the machine's processes."""

    def __init__(
        self, loop: SimLoop, *, offset: Micros = NO_OFFSET, wall_offset: Micros = NO_OFFSET, rate: int = RATE_ONE
    ) -> None:
        assert offset >= 0, "a monotonic clock does not begin below zero"
        assert rate > 0, "the rate must be positive"
        self._loop = loop
        self._base = offset
        self._base_now = loop.now
        self.rate = rate
        self._read_at, self._reading = loop.now, offset
        """The last reading. A node reads its clock many times in one instant."""
        self._wall_offset = EPOCH + wall_offset - offset

    def monotonic(self) -> Micros:
        now = self._loop.now
        if now != self._read_at:
            self._read_at = now
            self._reading = Micros(self._base + (now - self._base_now) * self.rate // RATE_ONE)
        return self._reading

    def wall(self) -> Micros:
        return Micros(self.monotonic() + self._wall_offset)

    def set_rate(self, rate: int) -> None:
        """From now on the clocks run at `rate` millionths of true speed."""
        assert rate > 0, "the rate must be positive"
        self._base = self.monotonic()
        self._base_now = self._loop.now
        self.rate = rate

    def jump_wall(self, by: Micros) -> None:
        """Set the wall clock forward, or back if `by` is negative."""
        self._wall_offset += by
