"""Fires a state machine's timers: the leader proposes a *tick*, a command that only lets time pass.

A state machine's only clock is log time, the timestamp of its entries, so an idle group needs an entry when
one of its deadlines has passed. One tick is in flight at a time; the next deadline is read once it is
applied. Followers propose nothing, and learn from the log that time has passed.

A tick that only does cleanup waits for a time slice for background jobs (`background.py`). Such ticks would
otherwise follow each other without a pause, and each send would wait for two of them to be applied.
"""

from typing import Final

from raftq.base.ids import NEVER, Micros
from raftq.base.limits import SECOND
from raftq.log.host.proposals.acks import LogPosition, Propose
from raftq.log.host.view import ReplicaView
from raftq.log.machine import HasBackgroundWork
from raftq.log.raft.clock import SMALL_LEAD_US

TICK_SPACING_US: Final = 10_000
"""Deadlines that follow a tick this closely share the next one, instead of costing an entry each."""

AHEAD_TICK_US: Final = 10 * SECOND
"""A log that is ahead of the clocks resumes from its last entry after a restart. While a timer runs,
it gets an entry this often, so that a restart sets the timer back by no more than this."""

_TIDYING_US: Final = 2_500
"""Applying a cleanup tick takes about this long."""


class TickProposer:
    """Proposes one group's ticks while its replica leads."""

    def __init__(self, group: ReplicaView, propose: Propose) -> None:
        self.deadline = NEVER
        """When to call `check` again, on the monotonic clock."""
        self._group = group
        self._propose = propose
        self._tidying = group.machine if isinstance(group.machine, HasBackgroundWork) else None
        self._is_in_flight = False
        self._due: Micros | None = None
        """The state machine's next deadline, in log time."""
        self._ticked_at = 0
        """The log time of the last tick."""

    def begin(self) -> None:
        """Reset for a new term as leader."""
        self._is_in_flight = False
        self._due = self._group.machine.next_deadline()
        self.deadline = Micros(0)

    def applied(self) -> None:
        """Reread the next deadline, which only applied entries can change."""
        due = self._group.machine.next_deadline()
        if due != self._due:
            self._due = due
            self.deadline = Micros(0)

    def check(self, now: Micros) -> None:
        """Propose a tick if one is due. Also call it periodically, because log time can jump ahead."""
        self.deadline = NEVER
        if self._is_in_flight or self._due is None:
            return
        # Work that the last tick left unfinished is due at once.
        earliest = self._ticked_at + TICK_SPACING_US if self._due > self._ticked_at else 0
        raft = self._group.raft
        due, log_time = max(self._due, earliest), raft.log_time()
        is_idle = log_time - raft.log.last_log_time >= AHEAD_TICK_US
        left = 0 if is_idle and raft.lead_us() > SMALL_LEAD_US else due - log_time
        if left > 0:
            self.deadline = Micros(now + left + 1_000)
            return
        may_wait = self._tidying is not None and self._tidying.is_only_tidying_due(log_time)
        if may_wait and not self._group.background.reserve(self._wake, _TIDYING_US):
            self.deadline = Micros(now + TICK_SPACING_US)  # A timer may become due meanwhile.
            return
        self._is_in_flight = True
        self._propose(self._group.machine.tick_command(), self._done)

    def _wake(self) -> None:
        self.deadline = Micros(0)
        self._group.wake_for_maintenance()

    def _done(self, _reply: object, position: LogPosition | None) -> None:
        self._is_in_flight = False
        if position is not None:
            self._ticked_at = position.log_time
        # After a rejection, wait 1 ms before retrying.
        self.deadline = Micros(0 if position is not None else self._group.raft.now + 1_000)
