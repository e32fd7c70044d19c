"""Schedules a node's background jobs in time slices, so that together they barely delay requests.

Compaction, message erasure, the disk scrub, key indexing and retention by key work on the event loop, in
steps of about a millisecond. A request spans several iterations of the loop. If each job paced itself, the
request would wait for a step of every job in each iteration.

Rules:

1. Jobs get time slices (`take_turn`) in FIFO order. After a slice all jobs pause, for three times as long
   as the slice took. So a request rarely waits for more than one slice.
2. Writes earn *credit*: time that needs no pause, and that makes slices longer. With a fixed allowance,
   fast senders would leave the jobs ever further behind.
3. A slice spends only a part of the credit, and unused credit decays. Otherwise one large send, or a long
   time without jobs, would stall the next requests.
4. A job calls `hurry` if it is short of time or of disk space. The credit then does not run out.
"""

from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable
from typing import Final

from raftq.base.env import Clock
from raftq.base.ids import Micros
from raftq.base.limits import SECOND

_TURN_US: Final = 500
"""Without credit, a time slice begins no further step after this time."""
_REST_FACTOR: Final = 3
_REST_US_MIN: Final = 1_000
_REST_US_MAX: Final = 20_000
"""A step that has lost the processor, or has waited for the disk, must not stop the jobs for long."""
_LAPSE_US: Final = 5_000
_BYTES_PER_CREDIT_MICRO: Final = 32
"""Compaction copies about twice as many bytes in a microsecond, so it keeps up."""
_CREDIT_US_MAX: Final = 128_000
_HURRIED_CREDIT_US: Final = 28_000
_CREDIT_PARTS: Final = 8
_FADE_US: Final = SECOND // 5

Wake = Callable[[], None]
"""A callback that makes a job call `take_turn` again soon. It also identifies the job."""


class BackgroundAllowance:
    """Gives time slices to one node's background jobs, round-robin."""

    def __init__(self, loop: AbstractEventLoop, clock: Clock) -> None:
        self._loop = loop
        self._clock = clock
        self._waiting: dict[Wake, None] = {}
        """An ordered set, which serves as a queue."""
        self._woken: Wake | None = None
        self._timer: TimerHandle | None = None
        self._rests_until = 0
        self._hurries_until = 0
        self._credit_us = 0
        self._faded_at = clock.monotonic()
        self._siblings: list[BackgroundAllowance] = []

    def new_sibling(self) -> "BackgroundAllowance":
        """Return an allowance with its own schedule, for which applied entries earn credit too."""
        self._siblings.append(BackgroundAllowance(self._loop, self._clock))
        return self._siblings[-1]

    def applied(self, size: int) -> None:
        """Earn the credit for `size` bytes of entries."""
        self._credit_us += size // _BYTES_PER_CREDIT_MICRO
        for sibling in self._siblings:
            sibling.applied(size)

    def earn(self, micros: int) -> None:
        """Earn credit for writes that cause more work than their bytes suggest."""
        self._credit_us += micros

    def hurry(self) -> None:
        """Keep the credit from running out (rule 4). A job at risk repeats this at least once a second."""
        self._hurries_until = self._clock.monotonic() + 2 * SECOND

    def take_turn(self, wake: Wake, step: Callable[[], bool], *, step_us: int = 4) -> bool:
        """Run `step` for a time slice and return True, or return False and call `wake` when the job is next.

        `step` returns whether another step could follow at once. If that is still so at the end, the job is
        woken for its next slice. Each step counts as at least `step_us`, which covers work that it
        causes elsewhere, and ends a slice in the simulator, where work takes no time.
        """
        began_at = self._clock.monotonic()
        if wake != self._woken and (self._waiting or began_at < self._rests_until):
            self._waiting[wake] = None
            self._set_timer()
            return False
        self._woken = None
        self._update_credit(began_at)
        turn_us = _TURN_US + self._credit_us // _CREDIT_PARTS
        spent_us = 0
        has_more = True
        while has_more and spent_us < turn_us:
            step_began_at = self._clock.monotonic()
            has_more = step()
            spent_us += max(self._clock.monotonic() - step_began_at, step_us)
        if has_more:
            self._waiting[wake] = None
        paid_us = min(self._credit_us, spent_us)
        self._credit_us -= paid_us
        self._rest(_REST_FACTOR * (spent_us - paid_us))
        return True

    def reserve(self, wake: Wake, micros: int) -> bool:
        """Claim `micros` for work that the caller is about to cause by proposing an entry.

        The result and `wake` are as in `take_turn`, but with enough credit the caller does not wait. One
        entry per time slice would not keep up.
        """
        self._update_credit(self._clock.monotonic())
        if self._credit_us >= micros and wake not in self._waiting and wake != self._woken:
            self._credit_us -= micros
            return True
        return self.take_turn(wake, lambda: False, step_us=micros)

    def stop(self) -> None:
        self._waiting.clear()
        self._rest(0)
        for sibling in self._siblings:
            sibling.stop()

    def _update_credit(self, now: Micros) -> None:
        fading_us = min(now - self._faded_at, _FADE_US)
        self._faded_at = now
        self._credit_us -= self._credit_us * fading_us // _FADE_US
        least_us = _HURRIED_CREDIT_US if now < self._hurries_until else 0
        self._credit_us = min(max(self._credit_us, least_us), _CREDIT_US_MAX)

    def _rest(self, micros: int) -> None:
        micros = min(max(micros, _REST_US_MIN), _REST_US_MAX)
        self._rests_until = self._clock.monotonic() + micros
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._set_timer()

    def _set_timer(self) -> None:
        if self._waiting and self._timer is None:
            seconds = max(self._rests_until - self._clock.monotonic(), 0) / SECOND
            self._timer = self._loop.call_later(seconds, self._wake_next)

    def _wake_next(self) -> None:
        wake = next(iter(self._waiting))
        del self._waiting[wake]
        self._woken = wake
        # If the job has ended meanwhile, its time slice lapses after this pause.
        self._rest(_LAPSE_US)
        wake()
