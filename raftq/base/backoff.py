"""Exponential backoff: the pauses between the attempts of a retry or polling loop.

This has no clock and no randomness, so it runs in the simulator. The caller sleeps, and adds any
jitter from its own source of entropy.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import Final, Generic, TypeVar

Time = TypeVar("Time", int, float)

_EXPONENT_MAX: Final = 64
"""Enough to take a nanosecond beyond any limit. Thousands of doublings would overflow a float."""


@dataclass(frozen=True, kw_only=True)
class Backoff(Generic[Time]):
    """Pauses that grow by `factor` from `first` to `limit`, in whichever unit those two have."""

    first: Time
    limit: Time
    factor: int = 2

    def pause(self, earlier: int) -> Time:
        """Return the pause that follows `earlier` pauses in a row: `first` for 0."""
        growth: int = self.factor ** min(earlier, _EXPONENT_MAX)
        return min(self.first * growth, self.limit)

    def after(self, pause: Time) -> Time:
        """Return the pause that follows `pause`. After a pause of 0, that is `first`."""
        return min(max(pause * self.factor, self.first), self.limit)

    def pauses(self) -> Iterator[Time]:
        """Return the endless series of pauses. Call it again to start over after a success."""
        return map(self.pause, count())
