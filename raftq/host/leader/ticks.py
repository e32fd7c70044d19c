"""The machine's own deadlines: a leader proposes a tick when one has passed in log time.

One tick is on its way at a time; what it did is learned when it is applied, and then the next
deadline is asked for. Followers propose nothing: they learn that time has passed from the log.
"""

from typing import Final

from raftq.host.proposals.acks import LogPosition, Propose
from raftq.host.view import ReplicaView
from raftq.ids import NEVER, Micros
from raftq.limits import SECOND
from raftq.raft.clock import SMALL_LEAD_MICROS

TICK_SPACING_MICROS: Final = 10_000
"""Deadlines that follow a tick this closely share the next one, instead of costing an entry each."""

AHEAD_TICK_MICROS: Final = 10 * SECOND
"""A log that is ahead of the clocks resumes from its last entry after a restart. While a timer runs,
it gets an entry this often, so that a restart sets the timer back by no more."""


class Ticks:
    """One group's, while it leads."""

    def __init__(self, group: ReplicaView, propose: Propose) -> None:
        self.deadline = NEVER
        """When to look again, on the monotonic clock."""
        self._group = group
        self._propose = propose
        self._is_on_its_way = False
        self._due: Micros | None = None
        """In log time."""
        self._ticked_at = 0
        """The log time of the last tick."""

    def begin(self) -> None:
        """A leadership begins: no tick of it is on its way."""
        self._is_on_its_way = False
        self._due = self._group.machine.next_deadline()
        self.deadline = Micros(0)

    def applied(self) -> None:
        """The machine has changed, which it does by applying alone: it may wait for another time now."""
        due = self._group.machine.next_deadline()
        if due != self._due:
            self._due = due
            self.deadline = Micros(0)

    def look(self, now: Micros) -> None:
        """Propose a tick if it is time; also called now and then, because log time may jump ahead."""
        self.deadline = NEVER
        if self._is_on_its_way or self._due is None:
            return
        # What the last tick left undone does not wait.
        earliest = self._ticked_at + TICK_SPACING_MICROS if self._due > self._ticked_at else 0
        raft = self._group.raft
        due, log_time = max(self._due, earliest), raft.log_time()
        is_idle = log_time - raft.log.last_log_time >= AHEAD_TICK_MICROS
        left = 0 if is_idle and raft.lead_micros() > SMALL_LEAD_MICROS else due - log_time
        if left > 0:
            self.deadline = Micros(now + left + 1_000)
            return
        self._is_on_its_way = True
        self._propose(self._group.machine.tick_command(), self._done)

    def _done(self, _reply: object, place: LogPosition | None) -> None:
        self._is_on_its_way = False
        if place is not None:
            self._ticked_at = place.log_time
        # One that was refused, for want of room, is not repeated without a pause.
        self.deadline = Micros(0 if place is not None else self._group.raft.now + 1_000)
