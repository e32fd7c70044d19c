"""Has the leader record in the log how far log time is ahead of the wall clock. That offset is the *lead*.

Log time is the state machine's clock, and never goes back, so it can get ahead of the wall clock. A state
machine needs the lead to convert the wall-clock times in messages. The record predicts how the
lead shrinks, so a new one is needed only after a clock jump or downtime.
"""

from typing import Final

from raftq.base.ids import Micros
from raftq.base.limits import LOG_TIME_ALARM_US, SECOND
from raftq.base.observability.logs import logger
from raftq.log.host.proposals.acks import LogPosition, Propose
from raftq.log.host.view import ReplicaView
from raftq.log.machine import NO_LEAD, ClockLead, ConvertsTime

_log = logger("raftq.host")

TOLERANCE_US: Final = 250_000
"""The record is renewed when it is wrong by more than this."""


class LeadRecorder:
    """Keeps one group's recorded clock offset current while its replica leads."""

    def __init__(self, group: ReplicaView, propose: Propose) -> None:
        self._group = group
        self._machine = group.machine if isinstance(group.machine, ConvertsTime) else None
        self._propose = propose
        self._is_in_flight = False

    def log_time_of(self, wall: Micros) -> Micros:
        """Convert a wall-clock time as the state machine does."""
        lead = None if self._machine is None else self._machine.lead
        return wall if lead is None else Micros(lead.log_time_of(wall))

    def check(self) -> None:
        """Propose a new record if the present one is wrong."""
        machine, raft = self._machine, self._group.raft
        if machine is None or machine.lead is None or self._is_in_flight:
            return
        log_time = raft.log_time()
        ahead = raft.lead_us()
        wall = log_time - ahead
        if abs(machine.lead.log_time_of(wall) - log_time) <= TOLERANCE_US:
            return
        if ahead > LOG_TIME_ALARM_US:
            _log.warning(
                "log time is ahead of the clocks; timers keep working", group=self._group.group, seconds=ahead // SECOND
            )
        self._is_in_flight = True
        lead = ClockLead(log_time, wall) if ahead > TOLERANCE_US else NO_LEAD
        self._propose(machine.lead_command(lead), self._done)

    def _done(self, _reply: object, _position: LogPosition | None) -> None:
        self._is_in_flight = False
