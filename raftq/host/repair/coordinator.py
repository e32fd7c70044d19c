"""Runs one replica's repair and scrub, and keeps its core informed of damage.

A damaged replica votes and follows, but does not lead and applies nothing past the damage. If the
repair restored a configuration, the log's last entry or the snapshot, the core missed that when it
started, and is replaced by a new one that reads the repaired log.
"""

from collections.abc import Callable

from raftq.env import Environment
from raftq.host.catch_up import CatchUpBudget, CatchUpShare
from raftq.host.proposals.acks import Propose
from raftq.host.repair.fetch import RepairFetcher
from raftq.host.repair.kept import KeptFetcher
from raftq.host.repair.scrubber import Scrubber
from raftq.host.repair.serve import RepairServer
from raftq.host.view import ReplicaView
from raftq.ids import GroupId, Index, Micros
from raftq.raft import Message, Role
from raftq.raft.messages import Append
from raftq.storage.snapshots import SnapshotWriter
from raftq.wire.repair_messages import BatchesResponse, RepairMessage, RepairRequest


class RepairCoordinator:
    """Owns one replica's repair fetcher, repair server and scrubber."""

    def __init__(
        self,
        group: ReplicaView,
        environment: Environment,
        send: Callable[[str, GroupId, RepairMessage], None],
        budget: CatchUpBudget,
        *,
        propose: Propose,
        restore: Callable[[], None],
        replace_core: Callable[[], None],
        snapshot_soon: Callable[[], None],
        finish_snapshot: Callable[[SnapshotWriter], None],
    ) -> None:
        self._send_to = send
        self._restore = restore
        self._replace_core = replace_core
        self._snapshot_soon = snapshot_soon
        self.fetcher = RepairFetcher(
            group,
            self,
            environment.clock,
            self._send,
            environment.entropy.below,
            finish_snapshot=finish_snapshot,
        )
        self._kept = KeptFetcher(group, self._send)
        self._server = RepairServer(group, self._send, CatchUpShare(budget), propose)
        self.allowance = CatchUpShare(budget)
        """The core's budget for sending old entries."""
        self.scrubber = Scrubber(group, environment.clock.monotonic(), snapshot_soon)
        self._group = group
        self._core_is_stale = False
        self._is_unrestored = group.log.needs_snapshot
        """The state machine could not be restored, because its snapshot is lost."""
        group.log.listen_to_damage(group.wake_for_maintenance)

    def _send(self, message: RepairMessage) -> None:
        node = self._group.nodes.get(message.to)
        if node is not None:
            self._send_to(node, self._group.group, message)

    def step(self, message: RepairMessage) -> None:
        """Process a repair request or response from a peer."""
        if not self._group.stopped:
            if isinstance(message, RepairRequest):
                self._server.step(message)
            elif isinstance(message, BatchesResponse):
                self._kept.step(message)
            else:
                self.fetcher.step(message)
            self._group.wake_for_maintenance()

    def should_drop(self, message: Message) -> bool:
        """Whether to drop an append. The leader resends it.

        Under steady load the stale core would otherwise never be idle, and so never be replaced.
        """
        return self._core_is_stale and isinstance(message, Append)

    @property
    def is_active(self) -> bool:
        """Whether a repair is in progress, or the core has yet to be replaced after one."""
        return self.fetcher.is_open or self._core_is_stale or not self._group.log.kept.is_complete

    @property
    def deadline(self) -> Micros:
        return min(
            self.fetcher.deadline,
            self._kept.deadline,
            self.scrubber.deadline,
            self._server.deadline,
            self.allowance.deadline,
        )

    def tick(self, now: Micros) -> None:
        """Must run before the iteration takes a Ready from the core."""
        self._server.tick(now)
        self.allowance.wake(now)
        is_open = self.fetcher.tick(now)
        if self._core_is_stale and not self.needs_snapshot:
            self._renew_core()
        core, log = self._group.raft, self._group.log
        self._kept.tick(now)
        if not is_open and core.log.damaged and not self._core_is_stale:
            # The read error was transient, or only kept files were damaged.
            core.repaired()
        self.report_damage()
        if log.needs_snapshot and not self.needs_snapshot:
            # The stored snapshot is lost but the state machine is intact, so take a new one.
            self._snapshot_soon()
        self.scrubber.tick(now)

    def report_damage(self) -> None:
        """Mark the damage in the core, before it sends any message that reports an intact log."""
        core, log = self._group.raft, self._group.log
        if self.fetcher.is_open:
            core.log.note_damage(log.holes[0].first if log.holes else log.first_index)
            if self.needs_snapshot:
                core.unreadable = core.apply_next
        elif not log.kept.is_complete:
            core.log.note_damage(Index(log.last_index + 1))

    @property
    def needs_snapshot(self) -> bool:
        """Whether the state machine cannot be restored, or cannot continue, without a peer's snapshot."""
        group, log = self._group, self._group.log
        return log.needs_snapshot and (
            self._is_unrestored or group.applied_index < log.first_index - 1
        )

    def repaired(self, *, renew_core: bool) -> None:
        """All damage is repaired."""
        self._core_is_stale = self._core_is_stale or renew_core
        if not self._core_is_stale:
            self._group.raft.repaired()

    def snapshot_fetched(self) -> None:
        """The state machine can be restored from a peer's snapshot. Holes may remain."""
        self._core_is_stale = True

    def holes_are_stuck(self) -> None:
        """No peer could supply the missing entries, perhaps because all have compacted them.

        If this replica has applied those entries, it can compact them too, which removes the hole.
        Compaction needs two snapshots after the hole, so each call asks for one until it has them.
        """
        group, log = self._group, self._group.log
        if any(log.compaction.bound < hole.last <= group.applied_index for hole in log.holes):
            self._snapshot_soon()

    def _renew_core(self) -> None:
        group, old = self._group, self._group.raft
        # The new core gets the stored log and the old core's commit index. With writes outstanding,
        # it would lose them and take the stored entries at those indexes for committed.
        if old.role is Role.LEADER or not old.is_settled or old.diverged is not None:
            return
        self._core_is_stale = False
        if self._is_unrestored or group.applied_index < group.log.snapshot.index:
            self._is_unrestored = False
            self._restore()
            # A second snapshot lets the log compact everything before the first, including holes.
            self._snapshot_soon()
        self._replace_core()

    @property
    def health(self) -> str:
        """The replica's problem and its remedy; empty if it is healthy."""
        group, log = self._group, self._group.log
        if group.quarantined is not None:
            return f"quarantined: {group.quarantined}"
        if not group.raft.may_vote:
            # Data: the quorum survey looks for the first word of this text.
            return (
                "amnesiac: it may have lost a vote or an acknowledged entry, so it does not "
                "count towards the quorum; it is replaced once the group has a leader (if a "
                "majority is in this state: raftq cluster recover)"
            )
        if self.needs_snapshot:
            return "its snapshot is lost and is being fetched from the other replicas"
        if log.holes:
            ranges = ", ".join(f"{hole.first} to {hole.last}" for hole in log.holes[:8])
            return (
                f"entries {ranges} are lost here and are being fetched from the other replicas; "
                "until then it can vote but cannot lead"
            )
        if not log.kept.is_complete:
            detail = f" ({self._kept.lacks})" if self._kept.lacks else ""
            return (
                f"old messages are missing here and are being fetched from the other replicas{detail}; "
                "until then it can vote but cannot lead"
            )
        return ""
