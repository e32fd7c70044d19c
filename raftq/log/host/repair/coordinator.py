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

`Scrubber` schedules the scrub, which rereads and verifies all files of the replica once a day. `Rereader` reads again
what a read error has made unreadable, and stops the node if nothing else helps.
"""

import errno
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from raftq.base.backoff import Backoff
from raftq.base.env import Environment
from raftq.base.ids import NEVER, NOBODY, GroupId, Index, Micros
from raftq.base.limits import SCRUB_BYTES_PER_SECOND, SCRUB_EVERY_US, SECOND, UNREADABLE_EXIT_US
from raftq.base.observability.logs import logger
from raftq.log.host.background import CatchUpBudget, CatchUpShare
from raftq.log.host.proposals import Propose
from raftq.log.host.repair.fetch import RepairFetcher
from raftq.log.host.repair.fetch_kept import KeptFetcher
from raftq.log.host.repair.serve import RepairServer
from raftq.log.host.transport.repair_messages import BatchesResponse, RepairMessage, RepairRequest
from raftq.log.host.view import ReplicaView
from raftq.log.machine import SelfContained
from raftq.log.raft import Message, Role
from raftq.log.raft.messages import Append
from raftq.log.storage.snapshot_store import SnapshotWriter

_log = logger("raftq.host")

FIRST_PASS_US = 60 * SECOND
FIRST_PASS_SPREAD = 3_600 * SECOND
_GROUP_STAGGER_US = 617 * SECOND
"""Separates consecutive groups' first passes. In seconds it is coprime to the spread, so they fill it evenly."""
_STEP_PAUSE_US_MIN = 1_000

_BACKOFF_US: Final = Backoff(first=SECOND // 10, limit=SECOND)
_STEP_US: Final = 1_000
_ROUNDS_BEFORE_GROWING: Final = 4
"""Holes stay small for the first second and a half, so that there is little to verify after a short error."""

_REFETCH_BACKOFF_US: Final = Backoff(first=SECOND // 4, limit=2 * UNREADABLE_EXIT_US)
"""A disk that reads nothing back loses each repair again. These pauses slow that cycle until the node stops."""


class Scrubber:
    """Runs one replica's scrub passes.

    Old data is rarely read. Without the scrub, it could be corrupted on one replica after another, and
    nobody would notice until no good copy was left. The log records what a pass finds, which starts a repair.

    A pass runs in throttled steps, so that it does not take the disk from clients. The first one starts
    within about an hour, at a different time for each group, so that a node's groups do not all read at once.
    """

    def __init__(self, group: ReplicaView, now: Micros) -> None:
        self._group = group
        self._pass: Iterator[int] | None = None
        """The pass in progress. Each step yields the bytes that it has read."""
        self._damage_before_pass: tuple[str, ...] = ()
        stagger = group.group * _GROUP_STAGGER_US % FIRST_PASS_SPREAD
        self.deadline = Micros(now + FIRST_PASS_US + stagger)
        self.passes = 0
        self.scrubbed_bytes = 0

    def begin(self, now: Micros) -> None:
        """Begin a pass now, unless one is under way."""
        if self._pass is None:
            self._damage_before_pass = self._group.log.damage
            self._pass = self._group.log.scrub()
        self.deadline = now

    def tick(self, now: Micros) -> None:
        if now < self.deadline:
            return
        if self._pass is None:
            self.begin(now)
        self.deadline = NEVER
        self._group.background.take_turn(self._wake, partial(self._step, now))

    def _wake(self) -> None:
        self.deadline = Micros(0)
        self._group.wake_for_maintenance()

    def _step(self, now: Micros) -> bool:
        assert self._pass is not None
        size = next(self._pass, None)
        if size is None:
            self._finished(now)
        else:
            self.scrubbed_bytes += size
            pause = size * SECOND // SCRUB_BYTES_PER_SECOND
            if self._group.log.unreadable.count:
                pause = SECOND  # A passing read error must not turn the whole log into a hole.
            self.deadline = Micros(now + max(pause, _STEP_PAUSE_US_MIN))
        return False  # The next step waits for the deadline.

    def _finished(self, now: Micros) -> None:
        self._pass = None
        self.passes += 1
        self.deadline = Micros(now + SCRUB_EVERY_US)
        group = self._group
        new_damage = [reason for reason in group.log.damage if reason not in self._damage_before_pass]
        if new_damage:
            _log.error("scrub found damage", group=group.group, found=new_damage)


class _RepairSample(NamedTuple):
    """How far the repair was at one time."""

    taken_at: Micros
    unreadable: int
    kept_bytes: int


def unreadable_error(group: int, reason: str) -> OSError:
    """The error with which a node stops, because it can neither read nor fetch a group's data."""
    return OSError(
        errno.EIO,
        f"group {group} has had read errors for {UNREADABLE_EXIT_US // SECOND} s, and no other "
        f"replica supplies the data ({reason}); check the disk and the limit on open files, and "
        "start the node again",
    )


class Rereader:
    """Runs one replica's attempts to read again. `fail` stops the node.

    Unreadable entries become a hole, a range of lost entries, which `fetch.py` requests from the peers meanwhile.
    Whichever succeeds first ends the damage. The repair of kept files (`fetch_kept.py`) does its own rereading.

    Rules:

    1. The node stops only if the unreadable data has not shrunk for `UNREADABLE_EXIT_US`. Otherwise its group
       would stay down in a process that looks alive, and no supervisor would act.
    2. That time counts only while all peers are connected. One that is down may come back with the data.
    3. Corruption alone never stops the node. A restart would not help, and its other groups still serve.
    4. A repair that a new Raft core will read back ends the error only once that has succeeded. On a disk that reads
       nothing, each repair would otherwise start the time again.
    """

    def __init__(self, group: ReplicaView, fail: Callable[[OSError], None]) -> None:
        self._group = group
        self._fail = fail
        self.deadline = NEVER
        self._round: Iterator[int] | None = None
        self._rounds = 0
        self._sample: _RepairSample | None = None
        self._stalled_since = NEVER

    def tick(self, now: Micros, *, awaits_read_back: bool) -> None:
        """Take a step. `awaits_read_back` tells whether a new core has yet to read a repair (rule 4)."""
        unreadable = self._count_unreadable()
        if not unreadable:
            self._end_attempts()
            if not awaits_read_back:
                self._sample = None
                self._stalled_since = NEVER
            return
        if self.deadline == NEVER:
            reason = self._group.log.read_error
            _log.warning("read failed, reading again", group=self._group.group, reason=reason)
            self._pause(now)
        elif now >= self.deadline:
            self._check_progress(now, unreadable)
            if not self._group.stopped:
                self._step(now)

    def _count_unreadable(self) -> int:
        """How many entries and parts of kept files are lacking because of read errors."""
        log = self._group.log
        if log.opening_error and (log.holes or log.needs_snapshot):
            # Their locations are unknown, so only a peer or a restart can bring them back.
            return sum(hole.last - hole.first + 1 for hole in log.holes) + log.needs_snapshot
        log.opening_error = ""
        if log.holes or log.kept.is_complete:  # Kept files are repaired only after the log.
            return log.unreadable.count
        return log.kept.files.count_unreadable()

    def _end_attempts(self) -> None:
        self.deadline = NEVER
        self._round = None
        self._rounds = 0

    def _pause(self, now: Micros) -> None:
        self.deadline = Micros(now + _BACKOFF_US.pause(self._rounds))
        self._rounds += 1

    def _step(self, now: Micros) -> None:
        unreadable = self._group.log.unreadable
        if self._round is None:
            self._round = unreadable.read_again()
        if next(self._round, None) is not None:
            self.deadline = Micros(now + _STEP_US)
            return
        self._round = None
        if self._rounds >= _ROUNDS_BEFORE_GROWING and len(self._group.nodes) > 1:
            unreadable.include_following()
        self._pause(now)

    def _check_progress(self, now: Micros, unreadable: int) -> None:
        """Stop the node by rules 1 and 2.

        It compares samples that are far apart. On a disk that reads nothing back, each repair is lost
        again at once, which must not count as progress.
        """
        group = self._group
        sample = _RepairSample(now, unreadable, group.log.kept.stored_bytes)
        before = self._sample
        if before is None or not self._are_peers_connected():
            self._sample = sample
            self._stalled_since = now
        elif now - before.taken_at >= UNREADABLE_EXIT_US // 3:
            self._sample = sample
            is_fetching_kept = not group.log.holes and sample.kept_bytes > before.kept_bytes
            if sample.unreadable < before.unreadable or is_fetching_kept:
                self._stalled_since = now
            elif now - self._stalled_since >= UNREADABLE_EXIT_US:
                self._fail(unreadable_error(group.group, group.log.read_error))

    def _are_peers_connected(self) -> bool:
        group = self._group
        own_node = group.nodes.get(group.replica)
        peers = [node for node in group.nodes.values() if node != own_node]
        return all(group.delays.link(node).is_up for node in peers)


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
