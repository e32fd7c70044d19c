"""Runs one replica's repair and scrub, and keeps its Raft core (`raftq.log.raft`) informed of damage.

A replica is damaged while its log has a hole (a range of lost entries), while it lacks the snapshot
from which its log continues, or while it may lack a message that is still needed from its *kept files*,
which store old messages whose log entries were deleted.

Rules:

1. A damaged replica votes and follows, so the group keeps its quorum. It does not lead, because it could
   not supply what it lacks, and it applies nothing past a hole.
2. The core reads the configuration, the log's last entry and the snapshot only when it starts. If a
   repair restores one of them, the core is stale, and is replaced by one that reads the repaired log.
   A stale core is never told that the damage is gone, so it cannot lead with an outdated view.
"""

from collections.abc import Callable
from typing import Final

from raftq.base.backoff import Backoff
from raftq.base.env import Environment
from raftq.base.ids import NOBODY, GroupId, Index, Micros
from raftq.base.limits import SECOND, UNREADABLE_EXIT_US
from raftq.log.host.catch_up import CatchUpBudget, CatchUpShare
from raftq.log.host.proposals.acks import Propose
from raftq.log.host.repair.fetch import RepairFetcher
from raftq.log.host.repair.kept import KeptFetcher
from raftq.log.host.repair.rereader import Rereader
from raftq.log.host.repair.scrubber import Scrubber
from raftq.log.host.repair.serve import RepairServer
from raftq.log.host.transport.repair_messages import BatchesResponse, RepairMessage, RepairRequest
from raftq.log.host.view import ReplicaView
from raftq.log.machine import SelfContained
from raftq.log.raft import Message, Role
from raftq.log.raft.messages import Append
from raftq.log.storage.snapshots import SnapshotWriter

_REFETCH_BACKOFF_US: Final = Backoff(first=SECOND // 4, limit=2 * UNREADABLE_EXIT_US)
"""A disk that reads nothing back loses each repair again. These pauses slow that cycle until the node stops."""


class RepairCoordinator:
    """Owns one replica's repair fetcher, repair server and scrubber."""

    def __init__(
        self,
        group: ReplicaView,
        environment: Environment,
        send: Callable[[str, GroupId, RepairMessage], None],
        budget: CatchUpBudget,  # The node's bandwidth for lagging replicas.
        *,
        propose: Propose,
        restore: Callable[[], None],
        replace_core: Callable[[], None],
        snapshot_soon: Callable[[], None],
        snapshot_now: Callable[[], None],
        finish_snapshot: Callable[[SnapshotWriter], None],
    ) -> None:
        self._send_to = send
        self._restore = restore
        self._replace_core = replace_core
        self._snapshot_soon = snapshot_soon
        self._snapshot_now = snapshot_now
        self.fetcher = RepairFetcher(
            group, self, environment.clock, self._send, environment.entropy.below, finish_snapshot=finish_snapshot
        )
        self._kept_fetcher = KeptFetcher(group, self._send)
        self._server = RepairServer(group, self._send, CatchUpShare(budget), propose)
        self.allowance = CatchUpShare(budget)
        """The bandwidth that the core may spend on sending old entries to lagging followers."""
        # Reads old files again in the background, to find damage early.
        self.scrubber = Scrubber(group, environment.clock.monotonic())
        self._rereader = Rereader(group, group.log.fail)
        self._group = group
        self._core_is_stale = False
        self._refetches = 0
        """How many new cores in a row have met read errors in the repaired log."""
        self._is_unrestored = group.log.needs_snapshot
        """Whether the state machine could not be restored at the start, because its snapshot is lost."""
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
                self._kept_fetcher.step(message)
            else:
                self.fetcher.step(message)
            self._group.wake_for_maintenance()

    def peer_connected(self) -> None:
        """End the repair's backoff, because it may be waiting for this peer's copy."""
        self.fetcher.end_backoff()
        self._kept_fetcher.end_backoff()

    def should_drop(self, message: Message) -> bool:
        """Whether to drop a message. A stale core gets no appends, which the leader sends again later.

        Under steady load it would otherwise always have writes outstanding, and so never be replaced.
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
            self._kept_fetcher.deadline,
            self.scrubber.deadline,
            self._rereader.deadline,
            self._server.deadline,
            self.allowance.deadline,
        )

    def tick(self, now: Micros) -> None:
        """Advance the repair and the scrub.

        Call it before taking a Ready from the core, so that its messages already reflect any new damage.
        """
        self._rereader.tick(now, awaits_read_back=self._awaits_read_back)
        if self._group.stopped:
            return
        self._server.tick(now)
        self.allowance.wake(now)
        is_log_damaged = self.fetcher.tick(now)
        if self._core_is_stale and not self.needs_snapshot:
            self._renew_core(now)
        core = self._group.raft
        log = self._group.log
        self._kept_fetcher.tick(now)
        if not is_log_damaged and core.log.damaged and not self._core_is_stale:
            # The read error was transient, or only kept files were damaged.
            core.repaired()
        self.report_damage()
        if log.needs_snapshot and not self.needs_snapshot:
            # The stored snapshot is lost but the state machine is intact, so take a new one.
            self._snapshot_soon()
        self.scrubber.tick(now)

    @property
    def _awaits_read_back(self) -> bool:
        """Whether a repair is complete, and a new core is about to read it."""
        return (self._core_is_stale or self.fetcher.renews_core) and not self.fetcher.is_open

    def report_damage(self) -> None:
        """Mark the damage in the core, before it sends any message that reports an intact log."""
        core = self._group.raft
        log = self._group.log
        if self.fetcher.is_open:
            core.log.note_damage(log.holes[0].first if log.holes else log.first_index)
            if self.needs_snapshot:
                # Without its snapshot, the state machine must not be given the next entry.
                core.unreadable = core.apply_next
        elif not log.kept.is_complete:
            # Every entry is intact, so the mark goes after the last. It only bars the replica from leading.
            core.log.note_damage(Index(log.last_index + 1))

    @property
    def needs_snapshot(self) -> bool:
        """Whether the state machine cannot be restored, or cannot continue, without a peer's snapshot."""
        log = self._group.log
        if not log.needs_snapshot:
            return False
        next_entry_is_gone = self._group.applied_index + 1 < log.first_index
        return self._is_unrestored or next_entry_is_gone

    @property
    def has_state(self) -> bool:
        """Whether the state machine and the core agree with the log, so that a snapshot may be taken."""
        return not (self.needs_snapshot or self._is_unrestored or self._core_is_stale)

    def repaired(self, *, renew_core: bool) -> None:
        """Note that the fetcher has repaired the log. `renew_core` tells whether that made the core stale."""
        if renew_core:
            self._core_is_stale = True
        if not self._core_is_stale:
            self._group.raft.repaired()

    def snapshot_fetched(self) -> None:
        """Note that the state machine can be restored from a peer's snapshot. Holes may remain."""
        self._core_is_stale = True

    def holes_are_stuck(self) -> None:
        """Try to compact past holes that no peer could fill, perhaps because all have compacted those entries.

        If this replica has applied those entries, it can compact them too, which removes the hole.
        Compaction needs two snapshots after the hole, so each call asks for one until it has them.
        """
        log = self._group.log
        applied_holes = [hole for hole in log.holes if hole.last <= self._group.applied_index]
        # The bound is the index up to which the snapshots allow compaction. That needs its entry's chain hash.
        if any(hole.last >= log.compaction.bound for hole in applied_holes):
            self._snapshot_soon()
        machine = self._group.machine
        is_self_contained = isinstance(machine, SelfContained) and machine.is_self_contained
        if applied_holes and is_self_contained and self.has_state:
            self._truncate_past(applied_holes[-1].last)

    def _truncate_past(self, lost: Index) -> None:
        """Take the next step towards truncating the metadata log past an applied entry that no peer supplies."""
        group = self._group
        if group.raft.leader in {NOBODY, group.replica}:
            return  # Without an intact peer, a forced recovery may need these files.
        covering = [meta for meta in group.log.snapshots.good if meta.index >= lost]
        if covering:
            group.log.compaction.release_past_hole(covering[0])
        else:
            self._snapshot_now()

    def _renew_core(self, now: Micros) -> None:
        group = self._group
        old = group.raft
        # The new core gets the stored log and the old core's commit index. With writes outstanding,
        # it would lose them and take the stored entries at those indexes for committed.
        # A settled core has no unsynced writes.
        if old.role is Role.LEADER or not old.is_settled or old.diverged is not None:
            return
        self._core_is_stale = False
        if self._is_unrestored or group.applied_index < group.log.snapshot.index:
            self._is_unrestored = False
            self._restore()
            # A second snapshot lets the log compact everything before the first, including holes.
            self._snapshot_soon()
        self._replace_core()
        if group.log.unreadable.count:
            self.fetcher.begins_at = Micros(now + _REFETCH_BACKOFF_US.pause(self._refetches))
            self._refetches += 1
        else:
            self.fetcher.begins_at = now
            self._refetches = 0

    @property
    def health(self) -> str:
        """The replica's problem and its remedy; empty if it is healthy."""
        group = self._group
        log = group.log
        if group.quarantined is not None:
            return f"quarantined: {group.quarantined}"
        if not group.raft.may_vote:
            # Do not reword the first word of this text: the check of a group's quorum looks for it.
            return (
                "amnesiac: it may have lost a vote or an acknowledged entry, so it does not "
                "count towards the quorum; it is replaced once the group has a leader (if a "
                "majority is in this state: raftq cluster recover)"
            )
        if len(group.nodes) == 1 and (self.needs_snapshot or log.holes or self._kept_fetcher.lacks):
            detail = self._kept_fetcher.lacks or "".join(log.damage[-1:])
            return (
                f"the group's only replica is damaged ({detail}); if that lasts, stop the node and "
                "run: raftq cluster recover --data DIR"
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
            detail = f" ({self._kept_fetcher.lacks})" if self._kept_fetcher.lacks else ""
            return (
                f"old messages are missing here and are being fetched from the other replicas{detail}; "
                "until then it can vote but cannot lead"
            )
        return ""
