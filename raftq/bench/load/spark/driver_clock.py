"""Tells an executor the time on the driver's monotonic clock, so that all generators stamp messages alike.

The driver reads its clock at some moment between a question and its answer. So each exchange confines the
offset between the two clocks to a range, however the delay divides between the two directions. The offset
in use moves only when the range leaves it: a slow exchange changes nothing, and a drift is followed.
No wall clock is read.
"""

import math
from collections.abc import Callable
from typing import Final

_DRIFT: Final = 100e-6
"""How far two quartz clocks can move apart in a second. A faster drift is followed too, and counts as error."""


class DriverClock:
    """The driver's time, as the own clock plus a measured offset."""

    def __init__(self, own_clock: Callable[[], float]) -> None:
        self.own_clock = own_clock
        self._offset = 0.0
        self._lowest, self._highest = -math.inf, math.inf
        self._last_exchange: float | None = None
        self.error = math.inf
        """The most seconds by which `now` may have been wrong since `settle`."""

    def now(self) -> float:
        return self.own_clock() + self._offset

    def add_exchange(self, *, asked: float, driver_time: float, answered: float) -> None:
        """Use an answer of the driver. `asked` and `answered` are on the own clock."""
        drift = 0.0 if self._last_exchange is None else (answered - self._last_exchange) * _DRIFT
        self._last_exchange = answered
        lowest, highest = driver_time - answered, driver_time - asked
        self._lowest = max(lowest, self._lowest - drift)
        self._highest = min(highest, self._highest + drift)
        if self._lowest > self._highest:  # A clock has jumped, so earlier exchanges prove nothing.
            self._lowest, self._highest = lowest, highest
        self.error = max(self.error, self._offset - self._lowest, self._highest - self._offset)
        self._offset = min(max(self._offset, self._lowest), self._highest)

    def settle(self) -> None:
        """Begin in the middle of the range, after the first exchanges."""
        self._offset = (self._lowest + self._highest) / 2
        self.error = (self._highest - self._lowest) / 2
