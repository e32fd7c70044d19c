"""Erases unneeded messages from one replica's files by a deadline. `raftq.broker.server.erasure` drives it.

The work is done in rounds. A round removes the messages that were erasable before a log time, its *cutoff*.
It first has the old log files deleted; compaction copies the messages in them that are still needed to *kept
files*, beside the log. It then has the kept files rewritten that hold an erasable message. The eraser only
requests that work: `raftq.log.host.snapshots` does it.

Rules:

1. Kept files come second, because compaction may copy a batch in which only some messages are erasable.
2. A round ends only once the disk has freed the deleted files. Until then they are still in the data
   directory, under other names.
3. A round that begins while a partition is moving to or from this group does its work, but does not count.
   The move keeps all its batches, erasable or not. The next round begins when the move ends.
4. A segment is closed once it spans a fraction of the audit retention, the time for which acknowledged
   messages stay. Log files are deleted whole, so a slow group, whose one segment has all its entries, would
   otherwise lose all its history at a time.
5. A partition that has moved away keeps the audit retention that it had then. If its queue has a shorter
   one by now, its batches here are obsolete, and all erasable. Its new group has those that audits need.
"""

from collections.abc import Collection, Hashable, Iterator
from functools import cache
from typing import Final, NamedTuple

from raftq.base.env import Disk
from raftq.base.ids import NEVER, Index, Micros, Offset, PartitionNumber, QueueId
from raftq.log.host.erasure.reports import ErasureReport
from raftq.log.host.erasure.rounds import ErasureRounds, LogState, RoundStart, log_needs
from raftq.log.host.group import Group
from raftq.log.host.snapshots.truncation import truncation_point
from raftq.log.machine import Moving, Retaining
from raftq.log.storage.erasure import AuditRetentions, DueFiles

_MOVING: Final = "a partition is being moved or restored"
_CATCHING_UP: Final = "another replica is catching up from a snapshot"
_LEASED: Final = "a log lease keeps old files; see `raftq cluster log-leases`"
_SEGMENTS_PER_RETENTION: Final = 8


class _RoundWait(NamedTuple):
    """What a round waits for after a step. The fields are those of `ErasureReport`."""

    blocker: str = ""
    truncate_through: Index = Index(0)
    needs_entry_after: Index | None = None


class Eraser:
    """Runs one replica's rounds of erasure. Its owner calls `step` often while it `is_busy`."""

    def __init__(self, group: Group, machine: Retaining, disk: Disk, now: Micros) -> None:
        self._group = group
        self._machine = machine
        self._moving = machine if isinstance(machine, Moving) else None
        self._disk = disk
        self.rounds = ErasureRounds(now)
        self._steps: Iterator[_RoundWait] | None = None
        self._waiting = _RoundWait()
        self._is_blocked_by_move = False
        self._obsolete: Collection[tuple[QueueId, PartitionNumber]] = ()

    @property
    def is_busy(self) -> bool:
        return self.rounds.current is not None

    def wants_round(self, now: Micros) -> bool:
        within_us = self._machine.erase_within_us
        return within_us > 0 and self.rounds.is_due(now, within_us)

    def begin(
        self, start: RoundStart, *, asked_at: Micros, obsolete: Collection[tuple[QueueId, PartitionNumber]]
    ) -> None:
        """Begin a round. `obsolete` has the partitions of rule 5, as of the cutoff or later."""
        self._restart_if_old_data_arrived()
        self._obsolete = obsolete
        self.rounds.begin(start, asked_at=asked_at)
        self._steps = self._round(start.cutoff)
        # The usual search for expired messages is too rare for a short period.
        self._group.maintenance.retention.expire_soon()

    def step(self) -> None:
        if self._is_blocked_by_move and not self._has_move():  # Rule 3.
            self._is_blocked_by_move = False
            self.rounds.abandon()
        self._restart_if_old_data_arrived()
        self._waiting = _RoundWait()
        if self._steps is None or self._replica_problem():
            return
        try:
            self._waiting = next(self._steps, _RoundWait())
        except OSError as error:
            self._waiting = _RoundWait(blocker=f"the log's directory cannot be changed: {error}")
            assert self.rounds.current is not None
            self._steps = self._round(self.rounds.current.cutoff)
        if self.rounds.current is None:
            self._steps = None

    def hurry_if_late(self, now: Micros) -> None:
        """Claim more background time once half of `--erase-within` is gone, unless that would not help."""
        is_working = self.is_busy and not (self._waiting.blocker or self._replica_problem())
        if is_working and 2 * self.rounds.lag_us(now) > self._machine.erase_within_us:
            self._group.background.hurry()

    def report(self, own_within_us: int) -> ErasureReport:
        self._restart_if_old_data_arrived()
        blocker = self._replica_problem() or self._waiting.blocker
        if not blocker and self._is_blocked_by_move:
            blocker = _MOVING
        return ErasureReport(
            within_us=own_within_us,
            erased_before=self.rounds.erased_before,
            blocker=blocker,
            truncate_through=self._waiting.truncate_through,
            needs_entry_after=self._waiting.needs_entry_after,
        )

    def _restart_if_old_data_arrived(self) -> None:
        log = self._group.log
        moved: Hashable = () if self._moving is None else self._moving.moved()
        self.rounds.note_intake((log.fetches, log.condition, moved))
        if self.rounds.current is None:
            self._steps = None

    def _has_move(self) -> bool:
        return any(kept.is_moving for kept in self._machine.kept())

    def _replica_problem(self) -> str:
        """Return why the replica cannot work on a round now, or an empty string."""
        group = self._group
        log = group.log
        if group.quarantined is not None:
            return "the replica is quarantined"
        if log.holes or log.needs_snapshot or not log.kept.is_complete:
            return "the replica is being repaired"
        if log.shortage is not None:
            return f"the log cannot be written: {log.shortage}"
        return ""

    # --- One round ------------------------------------------------------------------------------

    def _round(self, cutoff: Micros) -> Iterator[_RoundWait]:
        group = self._group
        while not self.rounds.has_caught_up(
            stored_index=min(group.applied_index, group.raft.durable_index), term=group.raft.term
        ):
            yield _RoundWait()
        retentions = self._audit_retentions()
        self._is_blocked_by_move = self._has_move()  # Rule 3.
        while True:
            group.log.aged.remove_stale_spares()
            due = group.log.aged.due(cutoff, retentions)
            if due is None:
                break
            yield self._work_on_log(due)
        yield from self._close_long_segment(cutoff, retentions)  # Rule 4.
        yield from self._rewrite_kept_files(cutoff)  # Rule 1.
        yield from self._wait_for_disk()  # Rule 2.
        self.rounds.finish(counts=not self._is_blocked_by_move)

    def _audit_retentions(self) -> AuditRetentions:
        @cache
        def of_partition(queue: QueueId, partition: PartitionNumber) -> int:
            if (queue, partition) in self._obsolete:
                return 0
            kept = self._machine.kept_of(queue, partition)
            if kept is None:
                # A deleted queue has no audit retention. Any other is new: its entries are written, but
                # not applied yet, and so come after the cutoff.
                is_deleted = bool(self._machine.settled(queue, partition, Offset(0), Offset(1)))
                return 0 if is_deleted else NEVER
            return NEVER if kept.is_moving else kept.audit_us

        known = (kept.audit_us for kept in self._machine.kept() if not kept.is_moving)
        return AuditRetentions(of_partition=of_partition, shortest=min(known, default=0))

    def _work_on_log(self, due: DueFiles) -> _RoundWait:
        group = self._group
        log = group.log
        active_segment, _position = log.tail
        state = LogState(
            segments=log.aged.segments(),
            active_segment=active_segment,
            base=log.compaction.base.index,
            snapshots=[snapshot.index for snapshot in log.snapshots.good],
            truncation_point=truncation_point(self._machine),
        )
        needs = log_needs(due, state)
        if needs.roll:
            log.roll_soon()
        # While a large snapshot is being written, further entries would be of no use.
        is_snapshotting = group.snapshotter.is_busy
        if needs.snapshot and not is_snapshotting:
            group.snapshotter.take_soon()
        needs_entry = needs.entry and not is_snapshotting
        # A snapshot stays pinned for half a minute after its transfer, which may exceed the period.
        needed_bound = max(needs.through, state.truncation_point)
        is_unpinned = group.maintenance.transfers.unpin_through(needed_bound)
        return _RoundWait(
            blocker=self._log_blocker(needed_bound) if is_unpinned else _CATCHING_UP,
            truncate_through=needs.through if needs.truncation else Index(0),
            needs_entry_after=group.applied_index if needs_entry else None,
        )

    def _log_blocker(self, needed_bound: Index) -> str:
        log = self._group.log
        held_after = log.snapshots.held_after
        if held_after is not None and held_after < needed_bound:
            return _LEASED
        if log.is_full:
            return "the disk is full"
        return ""

    def _close_long_segment(self, cutoff: Micros, retentions: AuditRetentions) -> Iterator[_RoundWait]:
        """Start a new segment, and take a snapshot from which it can be replayed."""
        group = self._group
        active_segment, _position = group.log.tail
        long = group.log.aged.due(cutoff, retentions.divided_by(_SEGMENTS_PER_RETENTION))
        if long is None or long.segment < active_segment:
            return
        group.log.roll_soon()
        group.snapshotter.take_soon()
        # Both happen with the next entry. If that were a send, the snapshot would come too late for it.
        applied_index = group.applied_index
        while group.applied_index == applied_index:
            yield _RoundWait(needs_entry_after=applied_index)

    def _rewrite_kept_files(self, cutoff: Micros) -> Iterator[_RoundWait]:
        erasure = self._group.maintenance.retention.erase_kept_files(cutoff, self._obsolete)
        while not erasure.is_done:
            yield _RoundWait(blocker=erasure.blocker)

    def _wait_for_disk(self) -> Iterator[_RoundWait]:
        while self._group.log.listings.deferred_bytes:
            yield _RoundWait(blocker=_LEASED)
        completions: list[OSError | None] = []
        self._disk.after_discards(completions.append)
        while not completions:
            yield _RoundWait()
