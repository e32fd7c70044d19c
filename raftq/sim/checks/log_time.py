"""Checks that log time survives the jumps of wall clocks that the simulator injects.

Log time is the timestamp that a leader gives each Raft entry. All delays and timeouts of queues run on it.
"""

from typing import Final, NamedTuple

from raftq.base.ids import GroupId
from raftq.sim.checks.replication import ViolationError
from raftq.sim.environment.clock import EPOCH
from raftq.sim.environment.loop import MICROS

BRIEF_US_MAX: Final = 3 * MICROS
"""A jump that is undone within this time is brief: no node may trust it."""

AHEAD_US_MAX: Final = 60 * MICROS
"""The most that fast clocks, and steps too small to need confirmation, can add up to in a run."""

STALL_US_MAX: Final = 1 * MICROS


class _ClockShift(NamedTuple):
    """How far a node's wall clock has been set from true time, and since when."""

    size: int = 0
    since: int = 0


class _EntryTime(NamedTuple):
    term: int
    log_time: int
    at: int


class LogTimeRules:
    """Checks that log time never stalls, and follows no brief clock jump.

    So no timer stops, and none expires early. `LatenessCheck` and `QueueModel` check the timers against log time.
    """

    def __init__(self) -> None:
        self._shifts: dict[str, _ClockShift] = {}
        self._trusted = 0
        """The largest shift that any node had reason to trust."""
        self._marks: dict[GroupId, _EntryTime] = {}

    def jumped(self, node: str, by: int, now: int) -> None:
        self._trust_lasting(now)
        self._shifts[node] = _ClockShift(self._shifts.get(node, _ClockShift()).size + by, now)

    def started(self, node: str) -> None:
        """Note that a node starts. It may have rebooted or lost its disk, and then trusts its clock."""
        self._trusted = max(self._trusted, self._shifts.get(node, _ClockShift()).size)

    def _trust_lasting(self, now: int) -> None:
        for size, since in self._shifts.values():
            if now - since > BRIEF_US_MAX:
                self._trusted = max(self._trusted, size)

    def stamped(self, group: GroupId, *, term: int, log_time: int, now: int) -> None:
        """Check an entry that a leader appended at the simulation's time `now`. Raises: ViolationError."""
        self._trust_lasting(now)
        ahead = log_time - EPOCH - now
        if ahead > self._trusted + AHEAD_US_MAX:
            raise ViolationError(f"group {group}: log time is {ahead // MICROS} s ahead after a brief clock jump")
        mark = self._marks.get(group)
        if mark is not None and mark.term == term:
            # The leader's clock may run at half speed, and log time at half of that.
            missing = (now - mark.at) // 4 - (log_time - mark.log_time)
            if missing > STALL_US_MAX:
                raise ViolationError(f"group {group}: log time has stalled for {(now - mark.at) // 1_000} ms")
            if missing > 0:
                return
        self._marks[group] = _EntryTime(term, log_time, now)
