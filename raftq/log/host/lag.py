"""Decides whether a follower has caught up with its leader, for the node's readiness check."""

from typing import Final

from raftq.base.ids import Index, Micros
from raftq.base.limits import SECOND
from raftq.base.text.plurals import counted
from raftq.log.host.delays.monitor import DelayMonitor
from raftq.log.host.view import ReplicaView

LAG_US_MAX: Final = 2 * SECOND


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
