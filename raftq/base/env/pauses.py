"""Records when a process did not run, and predicts the pause that timeouts should allow for. All in microseconds.

Nodes use it for their election timeouts, and clients for giving up on a silent node. A process that was frozen or
cut off once is as fast as ever afterwards, so the next failover must not wait for it. Only one that is starved of
CPU will pause again: it runs in short bursts, or often pauses briefly.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftq.base.limits import DELAY_MEASURED_US_MAX, SECOND, SLOW_MEMORY_US, SLOW_US

BRIEF_US: Final = 400_000
"""A longer pause is taken for a failure, unless it lies between bursts."""

_BURST_US_MAX: Final = 750_000

_STEADY_US: Final = 2 * SECOND
"""A process that has run for this long no longer runs in bursts."""

_FREEZE_US: Final = 2 * SECOND

_LATE_US: Final = 50_000
"""A timer that is this late shows a pause."""

_SEVERAL: Final = 4
_MANY: Final = 16
_OUTLIER_FACTOR: Final = 4
"""A duration is an outlier if it is longer than this many times the median."""


def frequent(durations: Iterable[int], limit: int = DELAY_MEASURED_US_MAX) -> int:
    """Return the longest duration that recurs.

    Among few samples, that is the fourth longest of those up to `limit`, or 0. Among many, it is the longest
    that is within `limit` or is no outlier, so it can exceed `limit`.
    """
    longest, rank = sorted(durations, reverse=True), _SEVERAL - 1
    if len(longest) >= _MANY:
        limit, rank = max(limit, _OUTLIER_FACTOR * longest[len(longest) // 2]), 0
    return max([each for each in longest if each <= limit][rank:], default=0)


class _Pause(NamedTuple):
    ran_at: int
    """When the process was last seen to run before the pause."""
    ended_at: int
    micros: int
    was_alone: bool = False


class Pauses:
    """The recent pauses of one process."""

    __slots__ = ("_between_bursts", "_frequent", "_recent", "ran_at")

    def __init__(self) -> None:
        self.ran_at = 0
        """When the process was last seen to run."""
        self._recent: deque[_Pause] = deque()
        self._frequent = self._between_bursts = 0

    def add(self, micros: int, now: int, *, was_alone: bool = False) -> None:
        """Record a pause that has just ended, and lasted at least `micros`.

        An observer that `was_alone` heard no other peer either, and may itself have been cut off. Such a
        silence does not count as a recurrence of one that only this process had.
        """
        last = self._recent[-1] if self._recent else _Pause(0, 0, 0)
        burst, shorter = now - micros - last.ended_at, min(micros, last.micros)
        is_repeated = was_alone == last.was_alone and _may_recur(shorter)
        if burst > _STEADY_US:
            self._between_bursts = 0
        elif is_repeated and burst <= min(2 * shorter, _BURST_US_MAX):
            self._between_bursts = max(self._between_bursts, shorter)
        self._recent.append(_Pause(self.ran_at, now, micros, was_alone))
        self.ran_at = now
        self._review(now)

    def recurring(self, now: int) -> int:
        """The longest pause to expect again; 0 unless the process is starved."""
        recent = self._recent
        if recent and now - recent[0].ended_at > SLOW_MEMORY_US:
            self._review(now)
        is_steady = not recent or self.ran_at - recent[-1].ended_at > _STEADY_US
        return max(self._frequent, 0 if is_steady else self._between_bursts)

    def _review(self, now: int) -> None:
        recent = self._recent
        while recent and now - recent[0].ended_at > SLOW_MEMORY_US:
            recent.popleft()
        counted = (each.micros for each in recent if _may_recur(each.micros))
        self._frequent = frequent(counted, BRIEF_US)


def _may_recur(micros: int) -> bool:
    return SLOW_US <= micros <= DELAY_MEASURED_US_MAX


class OwnPauses(Pauses):
    """The pauses of this process, as a repeating timer shows them. Every delay is measured with it."""

    __slots__ = ("_due",)

    def __init__(self) -> None:
        super().__init__()
        self._due: int | None = None

    def timer_set(self, now: int, due: int) -> None:
        """Record that the timer has fired or was replaced, and when it is next `due`."""
        self._running(now)
        self._due = due

    def deduct(self, micros: int, now: int) -> int:
        """Return a wait of `micros` that ends `now`, less the time for which this process's pauses held it up.

        Every long freeze counts, but of a starved process's many short pauses only the longest. Disks and links
        work during the others, and each burst of running shows that they have not finished.
        """
        self._running(now)
        began, overlaps = now - micros, [0]
        for pause in reversed(self._recent):
            if pause.ended_at <= began:
                break
            overlaps.append(pause.ended_at - max(pause.ran_at, began))
        return micros - (sum(each for each in overlaps if each > _FREEZE_US) or max(overlaps))

    def _running(self, now: int) -> None:
        # After a pause, input may be handled before the overdue timer.
        if self._due is not None and (late := now - max(self._due, self.ran_at)) >= _LATE_US:
            self.add(late, now)
        self.ran_at = now
