"""A node's bandwidth budget for replicas that catch up: a token bucket that yields to live traffic.

Entries read back from disk, snapshot chunks and repair responses share the sending node's budget.
They take event loop time, delay heartbeats and votes on the same link, and use the receiver's CPU and
disk. All three costs grow with the bytes sent, so the budget counts bytes.

Rules:

1. While this node applies entries, the budget is above their rate and has a minimum, because a
   replica must catch up faster than the log grows. On an idle node it is much higher.
2. A sender may proceed while the balance is positive, and overdraw it by one chunk, which is repaid
   before the next. So one event loop pass sends only a few chunks.
3. Refused senders wait in a FIFO queue. One that does not retry in time loses its position.
"""

from raftq.base.env import Clock
from raftq.base.ids import NEVER, Micros
from raftq.base.limits import (
    CATCH_UP_BURST_BYTES,
    CATCH_UP_FLOOR_BYTES_PER_SECOND,
    CATCH_UP_IDLE_BYTES_PER_SECOND,
    CATCH_UP_PERCENT,
    SECOND,
)

WINDOW_US = 250_000
"""The window for measuring the rate of applied entries."""

RETRY_US = 1_000
WAITER_TIMEOUT_US = 100_000
"""A waiting sender that has not retried for this long is dropped from the queue."""


class CatchUpBudget:
    """One node's token bucket for catch-up traffic, in bytes."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._left = CATCH_UP_BURST_BYTES
        self._filled_at = clock.monotonic()
        self._waiting: dict[CatchUpShare, Micros] = {}
        self._window_began = self._filled_at
        self._applied = 0
        self._applied_before = 0
        """Bytes applied in the previous window."""
        self.spent_bytes = 0

    def applied(self, size: int) -> None:
        """Record that `size` bytes of entries were applied on this node."""
        self._roll_window(self._clock.monotonic())
        self._applied += size

    def _roll_window(self, now: Micros) -> None:
        passed = now - self._window_began
        if passed >= WINDOW_US:
            self._applied_before = self._applied if passed < 2 * WINDOW_US else 0
            self._applied = 0
            self._window_began = now

    def bytes_per_second(self, now: Micros) -> int:
        """The current refill rate."""
        self._roll_window(now)
        busiest = max(self._applied_before, self._applied)
        if not busiest:
            return CATCH_UP_IDLE_BYTES_PER_SECOND
        rate = busiest * SECOND // WINDOW_US
        return min(max(rate * CATCH_UP_PERCENT // 100, CATCH_UP_FLOOR_BYTES_PER_SECOND), CATCH_UP_IDLE_BYTES_PER_SECOND)

    def may_spend(self, share: "CatchUpShare") -> bool:
        """Whether `share` may send a chunk now. If not, it should retry at `share.deadline`."""
        now = self._clock.monotonic()
        rate = self.bytes_per_second(now)
        earned = (now - self._filled_at) * rate // SECOND
        if earned:
            self._filled_at = now
            self._left = min(self._left + earned, CATCH_UP_BURST_BYTES)
        waiting = self._waiting
        while waiting:
            first = next(iter(waiting))
            if first is share or now - waiting[first] <= WAITER_TIMEOUT_US:
                break
            del waiting[first]
        if self._left > 0 and next(iter(waiting), share) is share:
            waiting.pop(share, None)
            share.deadline = NEVER
            return True
        waiting[share] = now
        missing = max(1 - self._left, 0) * SECOND // rate
        share.deadline = Micros(now + max(missing, RETRY_US))
        return False

    def spent(self, size: int) -> None:
        self._left -= size
        self.spent_bytes += size


class CatchUpShare:
    """One sender's handle on the budget: a group's appends, snapshots or repair responses."""

    def __init__(self, budget: CatchUpBudget) -> None:
        self._budget = budget
        self.deadline: Micros = NEVER
        """When to retry after a refusal."""

    def may_spend(self) -> bool:
        return self._budget.may_spend(self)

    def spent(self, size: int) -> None:
        self._budget.spent(size)

    def wake(self, now: Micros) -> bool:
        """Whether the sender may try now. Clears a deadline that has passed."""
        if self.deadline <= now:
            self.deadline = NEVER
        return self.deadline == NEVER
