"""Decides which tick (scheduled time) of a schedule a worker sends next, including catch-up after a start.

This is pure logic; `recurring.py` sends. Times are microseconds since 1970.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from raftq.base.limits import SECOND
from raftq.worker.schedule import Schedule

_RETRY_US_MIN: Final = 60 * SECOND
"""Even with a `catch_up` of 0, a tick outlasts a failover."""
_RANGES_MAX: Final = 1_000


def first_start(schedule: Schedule, now: int, done_until: int | None) -> int:
    """Return the time after which a starting worker sends ticks: of those that are missed, at most the latest.

    Without the `done_until` of a record, only the queue's dedup window keeps that tick from being repeated.
    """
    latest = schedule.timing.latest_tick(now)
    has_limit = schedule.limits_catch_up or done_until is None
    is_too_old = has_limit and now - latest >= schedule.catch_up_us
    return max(latest if is_too_old else latest - 1, done_until or 0)


class PendingTicks:
    """The ticks after `start` that one worker has yet to send.

    It keeps ranges of sent ticks instead of the latest one, because its clock may step. After a step
    back it repeats nothing, and after a step forward that is undone it continues where it was.
    Only if the clock steps across hundreds of gaps can it reach a range that has been forgotten.

    `is_own` selects some of the schedule's ticks. It must select one sooner or later.
    """

    def __init__(self, schedule: Schedule, start: int, is_own: Callable[[int], bool] = lambda _tick: True) -> None:
        self.awaited: int | None = None
        """The tick that the sender has last announced, until it is sent."""
        self.has_record = False
        """Whether the cluster can tell if a tick of any age was sent."""
        self._schedule = schedule
        self.is_own = is_own
        self._age_max = max(schedule.catch_up_us, _RETRY_US_MIN)
        self._sent: list[tuple[int, int]] = []
        """The first and last tick of each range, in order."""
        self._start = self._origin = start
        """Only later ticks are sent. After the clock has stepped back before `_origin`, this follows the clock."""

    def _after(self, time: int) -> int:
        tick = self._schedule.tick_after(time)
        while not self.is_own(tick):
            tick = self._schedule.tick_after(tick)
        return tick

    def given_up_until(self, now: int) -> int:
        """The time up to which this worker sends no tick any more."""
        self._start = min(self._start, now) if now < self._origin else self._origin
        too_old = now - self._age_max
        if self.has_record and not self._schedule.limits_catch_up:
            too_old = min(too_old, self._schedule.timing.latest_tick(now) - 1)
        return max(self._start, too_old)

    def next(self, now: int) -> int:
        """The oldest tick that is still to be sent. It may be in the future."""
        tick = self._after(self.given_up_until(now))
        for first, last in self._sent:
            if first <= tick <= last:
                tick = self._after(last)
        return tick

    def sent(self, tick: int) -> None:
        self.awaited = None
        at = bisect_left(self._sent, (tick, tick))
        if at and self._after(self._sent[at - 1][1]) == tick:
            self._sent[at - 1] = self._sent[at - 1][0], tick
        else:
            self._sent.insert(at, (tick, tick))
        if len(self._sent) > _RANGES_MAX:
            # After a step back, the earliest range may be the one in use.
            farthest = 0 if at > _RANGES_MAX // 2 else -1
            del self._sent[farthest]
