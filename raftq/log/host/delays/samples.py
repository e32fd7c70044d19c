"""Estimates from recent samples how slow one operation is, such as a sync, for `DelayMonitor`.

A single long sample proves nothing. Slowness shows as two in direct succession, or as frequent ones.
"""

from collections import deque
from itertools import pairwise

from raftq.base.env.pauses import frequent
from raftq.base.limits import DELAY_MEASURED_US_MAX, SLOW_MEMORY_US, SLOW_US


class DelaySamples:
    """The recent slow durations of one kind, in microseconds. Durations below `SLOW_US` count as 0."""

    __slots__ = ("_latest", "_recurring", "_slow")

    def __init__(self) -> None:
        self._slow: deque[tuple[int, int]] = deque()
        """The end and the duration of each slow sample, oldest first."""
        self._latest = 0
        self._recurring = 0

    def add(self, micros: int, now: int) -> None:
        """Record something that took `micros` and has just ended."""
        if micros < SLOW_US:
            self._latest = 0
            return
        self._latest = capped = min(micros, DELAY_MEASURED_US_MAX)
        slow = self._slow
        if slow and now - micros < slow[-1][0] - slow[-1][1] // 2:
            # One stall delays everything that is in progress, and counts once.
            slow[-1] = (slow[-1][0], max(slow[-1][1], capped))
        else:
            slow.append((now, capped))
        self._recurring = self._estimate()

    def recurring(self, now: int) -> int:
        """Return the longest duration that is likely to recur."""
        slow = self._slow
        while slow and now - slow[0][0] > SLOW_MEMORY_US:
            slow.popleft()
            self._recurring = self._estimate()
            if not slow:
                self._latest = 0
        return self._recurring

    def expected(self, now: int) -> int:
        """Return the greater of `recurring` and the latest sample, which suits what is measured often."""
        return max(self.recurring(now), self._latest)

    def ongoing(self, now: int, within: int) -> int:
        """Return `expected`, or 0 unless a slow sample ended `within` this time, or was the latest."""
        expected = self.expected(now)
        return expected if expected and (self._latest or now - self._slow[-1][0] <= within) else 0

    def _estimate(self) -> int:
        successive = [
            min(first, second)
            for (first_end, first), (second_end, second) in pairwise(self._slow)
            if second_end - second - first_end <= min(first, second) // 2
        ]
        return max([*successive, frequent(micros for _, micros in self._slow)])
