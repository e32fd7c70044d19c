"""Checks that delayed messages become ready soon after they are due, for the simulator's queue model.

When a message is due, the leader proposes a tick, the command that fires timers. Only one tick is in flight
at a time, and it may queue behind commands that each wait for another to be applied. So a message is late
only if, within one term, entries were appended and applied without delay for `LATE_US` after it was due
and the last tick was applied. Log time (the entries' timestamps) alone is not enough: with wrong clocks, it
may jump ahead across entries that a stalled group applies all at once.
"""

from heapq import heappop, heappush
from typing import Final

from raftq.base.ids import Offset
from raftq.broker.queue.administration.queries import DELAYED
from raftq.broker.queue.machine import QueueMachine
from raftq.log.machine import Meta
from raftq.past.accounting.times import NEVER
from raftq.sim.checks.partition_model import PartitionKey
from raftq.sim.checks.replication import ViolationError

LATE_US: Final = 500_000
SLOW_US: Final = 100_000
"""An entry whose latency exceeds the term's lowest by this much indicates a slow network or disk."""


class LatenessCheck:
    """The due times of one group's delayed messages."""

    def __init__(self) -> None:
        self._dues: list[tuple[int, PartitionKey, int]] = []
        self._new: list[tuple[int, PartitionKey, int]] = []
        """Due times set by the current entry. The leader learns of them only when it applies it."""
        self._overdue_since: tuple[int, int] | None = None
        """The append and apply times of the first entry that could have been a tick."""
        self._free_since = 0
        """When the last tick was applied."""
        self._latency_min = NEVER
        """The lowest append-to-apply latency in this term, in microseconds."""
        self._term = 0

    def add(self, due: int, where: PartitionKey, offset: int) -> None:
        """Record that the current entry delays a message until `due`."""
        self._new.append((due, where, offset))

    def forget(self, where: PartitionKey) -> None:
        """Drop the due times of a partition that is out of service while it moves to another group."""
        self._dues = sorted(each for each in self._dues if each[1] != where)
        self._new = [each for each in self._new if each[1] != where]
        self._overdue_since = None

    def ticked(self, now: int) -> None:
        """Record a tick, which handles everything that was due by `now`."""
        self._overdue_since = None
        while self._dues and self._dues[0][0] <= now:
            heappop(self._dues)

    def after_entry(self, machine: QueueMachine, meta: Meta, *, ticked: int, applied_at: int) -> None:
        """Check an entry that was applied at true time `applied_at`.

        `ticked` is the log time of the last tick. Raises: ViolationError.
        """
        for due, where, offset in self._new:
            heappush(self._dues, (max(due, applied_at), where, offset))
        self._new.clear()
        if meta.term != self._term:
            self._term, self._overdue_since, self._latency_min = meta.term, None, NEVER
        if ticked == meta.log_time:
            self._free_since = applied_at
        latency = applied_at - meta.log_time
        self._latency_min = min(self._latency_min, latency)
        if latency - self._latency_min > SLOW_US:
            self._overdue_since = None
        elif self._dues and max(self._dues[0][0], self._free_since) <= meta.log_time:
            self._overdue_since = self._overdue_since or (meta.log_time, applied_at)
            appended, applied = self._overdue_since
            if min(meta.log_time - appended, applied_at - applied) > LATE_US:
                self._check(machine, meta.log_time)
                self._overdue_since = None

    def _check(self, machine: QueueMachine, now: int) -> None:
        """Check that the earliest due message, which no tick has handled, is no longer delayed."""
        due, where, offset = heappop(self._dues)
        standings = machine.standings(*where, Offset(offset), Offset(offset + 1))
        for name, found in standings.items():
            if any(each.state == DELAYED and each.until <= due for each in found):
                raise ViolationError(
                    f"{where}: offset {offset} has been due for {now - due} us, but is still delayed in {name}"
                )
