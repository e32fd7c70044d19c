"""Stores when a partition's messages become due, and when they expire. These times apply to all subscriptions.

A publish adds to the schedules, and TICK takes from them.
"""

from raftq.broker.queue.state import empties
from raftq.broker.queue.structures.schedule import OffsetSchedule


class PartitionTimers:
    """A partition's three schedules, which may still list messages that are no longer needed.

    Until `unshare`, each is the shared empty schedule of `empties`.
    """

    __slots__ = ("arrivals", "lifetimes", "retention_us", "scheduled")

    def __init__(self, retention_us: int) -> None:
        self.scheduled = empties.SCHEDULE
        """The due times of messages that were published with a delay."""
        self.lifetimes = empties.SCHEDULE
        """When messages expire. With SQS semantics, only by their own time to live."""
        self.arrivals = empties.SCHEDULE
        """When messages arrived. A native queue records only those that their expiry times do not tell."""
        self.retention_us = retention_us
        """The messages in `arrivals` expire at this age; 0 is never."""

    def unshare(self) -> None:
        self.own_scheduled()
        if self.lifetimes is empties.SCHEDULE:
            self.lifetimes = OffsetSchedule()
            self.arrivals = OffsetSchedule()

    def own_scheduled(self) -> OffsetSchedule:
        """Return `scheduled` to a caller that keeps a reference, which `unshare` must not outdate."""
        if self.scheduled is empties.SCHEDULE:
            self.scheduled = OffsetSchedule()
        return self.scheduled

    @property
    def schedules(self) -> tuple[OffsetSchedule, ...]:
        return self.scheduled, self.lifetimes, self.arrivals

    def expiry_cutoffs(self, now: int) -> list[tuple[OffsetSchedule, int]]:
        """Each schedule that expires messages, and the time up to which its entries have expired at `now`."""
        cutoffs = [(self.lifetimes, now)]
        if self.retention_us:
            cutoffs.append((self.arrivals, now - self.retention_us))
        return cutoffs

    def next_expiry(self) -> tuple[int, int, OffsetSchedule] | None:
        """The time and first offset of the range that expires next, and the schedule that it heads."""
        own = self.lifetimes.first()
        oldest = self.arrivals.first() if self.retention_us else None
        if oldest is not None and (own is None or oldest[0] + self.retention_us < own[0]):
            return oldest[0] + self.retention_us, oldest[1], self.arrivals
        return None if own is None else (own[0], own[1], self.lifetimes)
