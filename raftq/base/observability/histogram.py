"""A duration histogram without locks, cheap enough to update for every log entry."""

from bisect import bisect_left
from typing import Final

BOUNDS_US: Final = (
    *(step * 10**power for power in range(2, 7) for step in (1, 2, 5)),
    *(seconds * 1_000_000 for seconds in (10, 60, 600, 3_600)),
)


class Histogram:
    """Counts durations in fixed buckets: `counts[i]` has those above bound i - 1 and up to bound i."""

    __slots__ = ("counts", "sum_us")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_US) + 1)
        self.sum_us = 0

    def observe(self, micros: int) -> None:
        self.counts[bisect_left(BOUNDS_US, micros)] += 1
        self.sum_us += micros

    def drain(self, other: "Histogram") -> None:
        """Move the observations of `other` here, so that the total outlives its sources."""
        self.counts = [own + more for own, more in zip(self.counts, other.counts, strict=True)]
        self.sum_us += other.sum_us
        other.counts, other.sum_us = [0] * len(self.counts), 0
