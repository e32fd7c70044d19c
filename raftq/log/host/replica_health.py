"""Tells operators when a replica is not healthy.

Its warnings of a full disk, and of log time that drifts from the clock, are rate-limited. `FollowerLag` decides whether
a follower has caught up with its leader, for the node's readiness check.
"""

from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId, Index, Micros
from raftq.base.limits import DISK_RESERVE_BYTES, LOG_TIME_ALARM_US, MIB, SECOND
from raftq.base.observability.logs import logger
from raftq.base.text.quantities import counted
from raftq.log.host.delays import DelayMonitor
from raftq.log.host.view import ReplicaView

_log = logger("raftq.host")

DISK_QUIET_US: Final = 10 * SECOND
"""The minimum time between two log lines: near the limit the state can change with every write."""

RESERVE: Final = f"{DISK_RESERVE_BYTES // MIB} MiB"

LAG_US_MAX: Final = 2 * SECOND


def full_text(node: str | None) -> str:
    """Return the "disk full" message with its remedy, for rejected requests and for the status."""
    return (
        f"the disk of node {node!r} has less than {RESERVE} free for its data (--data): free "
        "some space; new messages are refused, other requests still work"
    )


class DiskAlarm:
    """Logs a full disk. All groups share the disk, so only the metadata group, on every node, logs it."""

    def __init__(self, group: GroupId, node: str | None) -> None:
        self._is_silent = group != METADATA_GROUP
        self._node = node
        self._logged_full = False
        self._quiet_until = Micros(0)

    def check(self, *, is_full: bool, now: Micros) -> None:
        if is_full == self._logged_full or self._is_silent or now < self._quiet_until:
            return
        self._logged_full = is_full
        self._quiet_until = Micros(now + DISK_QUIET_US)
        if is_full:
            _log.error("disk full", node=self._node, reason=full_text(self._node))
        else:
            _log.warning("disk has room again", node=self._node)


LOG_TIME_QUIET_US: Final = 60 * SECOND
"""The minimum time between two warnings about log time."""


class LogTimeAlarm:
    """Warns when a group's log time (the timestamp in its entries) jumps, or drifts from the wall clock.

    It counts an entry whose log time moved over `LOG_TIME_ALARM_US` more or less than the leader's
    monotonic clock, or is that far from the leader's wall clock. If the log has recorded that it runs ahead
    of the wall clock, `wall` includes that offset: it does no harm, and no operator could end the alarm.
    """

    def __init__(self, group: GroupId) -> None:
        self.count = 0
        """Entries that raised the alarm."""
        self._group = group
        self._ahead: int | None = None
        """Log time of the last entry minus the monotonic clock then; None at the beginning."""
        self._quiet_until = Micros(0)

    def leadership_begins(self) -> None:
        """Compare the next entry with the wall clock only, because other leaders appended meanwhile."""
        self._ahead = None

    def entry(self, log_time: Micros, *, now: Micros, wall: Micros) -> None:
        """Check the log time of the entry that the leader has just appended."""
        ahead = log_time - now
        jump = 0 if self._ahead is None else ahead - self._ahead
        lag = wall - log_time
        self._ahead = ahead
        if max(abs(jump), abs(lag)) <= LOG_TIME_ALARM_US:
            return
        self.count += 1
        if now >= self._quiet_until:
            self._quiet_until = Micros(now + LOG_TIME_QUIET_US)
            _log.warning(
                "log time is off: check the clocks of the nodes",
                group=self._group,
                jump_us=jump,
                behind_own_clock_us=lag,
                entries=self.count,
            )


class FollowerLag:
    """Times how long a follower takes to apply what its leader has committed.

    Under load a follower is always a few entries behind, so equal indexes cannot be required. It is
    also caught up while it reaches each sampled commit index within `LAG_US_MAX`, or longer if
    disks or links are slow.
    """

    __slots__ = ("_delays", "_keeps_up", "_sample", "_sampled_at", "leader_commit")

    def __init__(self, delays: DelayMonitor) -> None:
        self._delays = delays
        self.leader_commit: Index | None = None
        """The commit index that the leader last announced; None before its first message."""
        self._sample = Index(0)
        self._sampled_at = Micros(0)
        self._keeps_up = False

    def observe(self, leader_commit: Index, *, applied: Index, now: Micros) -> None:
        """Record the commit index of an append or a heartbeat from the current leader."""
        age = now - self._sampled_at
        is_recent = self.leader_commit is not None and (age <= LAG_US_MAX or age <= self._delays.stretch(LAG_US_MAX))
        self.leader_commit = leader_commit
        if applied >= self._sample:
            self._keeps_up = is_recent
            self._sample, self._sampled_at = leader_commit, now
        elif not is_recent:
            self._keeps_up = False

    def disconnected(self) -> None:
        """Forget the samples, which prove nothing once contact with the leader was interrupted."""
        self.leader_commit, self._sample, self._keeps_up = None, Index(0), False

    def progress(self, group: ReplicaView) -> str | None:
        """Describe for operators what the replica still lacks, or return None once it has caught up."""
        if group.leading:
            return None
        applied = group.applied_index
        if self.leader_commit is not None and applied < self.leader_commit and not self._keeps_up:
            return f"applied index {applied} of {self.leader_commit}"
        # A new leader's commit index may be stale until an entry of its own term is committed.
        if self.leader_commit is None or group.log.term(applied) != group.raft.term:
            return f"applied index {applied}, waiting for the leader's commit index"
        if missing := sum(hole.last - hole.first + 1 for hole in group.log.holes):
            return f"{counted(missing, 'entry is', 'entries are')} still to be fetched from other replicas"
        if not group.log.kept.is_complete:
            return "old messages are still to be fetched from other replicas"
        return None
