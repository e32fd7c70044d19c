"""Schedules the work that frees the disk space of one replica's log: truncation, compaction and expiry.

The state machine reports what it still needs (`raftq.log.machine.Retaining`), and the log reports where
that is stored and how old it is (`raftq.log.storage.extent`).

    log.compaction.base      truncation point      log.compaction.bound
    ------------|--------------------|----------------------|---------------------->  entries
      deleted      to be deleted        dead bodies may go     untouched

The truncation point is the group's decision that no entry up to it is needed. The leader proposes
it (`truncation.py`), and stored names call it `released`. The compaction bound is this replica's
own limit, usually the older of its two newest snapshots. The entries above it may have to be applied
again. A message body is dead once it is acknowledged and beyond what its queue retains for audits.

A compaction pass runs at intervals, and whenever the compaction bound moves. It lists what each
partition needs, lets the leader propose a truncation, and rewrites files without their dead bodies.
Files may then differ between replicas; their hash chains do not.

Two more jobs run between its steps. Once a group's truncations go past messages that are still
needed (`machine.passing`), `kept_files.py` copies those to *kept files* beside the log. And the leader
expires the messages of queues with `retain="log"` (`expiry.py`).

Rules:

1. Age is measured in log time, the entries' timestamps, on which all replicas agree. A node with a wrong
   clock would otherwise drop history early.
2. No compaction pass starts while the log has holes or lacks its snapshot, and a new hole cuts
   one short. The log cannot locate the batches in a hole, so needed messages would seem not to be there.
   The exception is a follower that is short of space. It proposes nothing, and may need the space to fill a hole.
3. A pass runs in the time slices of `log/host/background.py`, and its bytes are throttled, so that it takes
   neither the loop nor the disk from requests.
4. On a disk that is short of space (`log.is_pressed`), history is dropped whatever its age, before
   the disk is full (`log.is_full`) and publishes have to be refused.
5. A backup or a standby's mirror pauses the three jobs on the leader while it captures the group's state.
   Otherwise bodies which that state needs could be dropped before they are copied. A full disk ends the
   pause, and the capture fails.
"""

from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from raftq.base.env import Clock
from raftq.base.ids import NEVER, Index, Micros, Offset, PartitionNumber, QueueId, Term
from raftq.base.limits import COMPACTION_BYTES_PER_SECOND, SECOND
from raftq.log.host.history import AuditHistory
from raftq.log.host.proposals.acks import Propose
from raftq.log.host.snapshots.expiry import LogQueueExpiry
from raftq.log.host.snapshots.kept_files import CopyLock, KeptErasure, KeptFileMaintainer
from raftq.log.host.snapshots.moved import MovedPartitionCleanup
from raftq.log.host.snapshots.proposer import RetentionProposer
from raftq.log.host.snapshots.reclaim import SpaceReclaimer
from raftq.log.host.snapshots.self_contained import truncate
from raftq.log.host.snapshots.truncation import Truncator, truncation_point
from raftq.log.host.tuning import Tuning
from raftq.log.host.view import ReplicaView
from raftq.log.machine import PartitionRetention, Retaining, SelfContained
from raftq.log.raft import SnapshotMeta
from raftq.log.storage.compaction import DeadRangeFinder

_WAIT_US: Final = 5_000
"""The minimum pause between two steps, which leaves the loop and the disk to other work."""
_PARTITIONS_PER_STEP: Final = 200
_RESET_RETRY_US: Final = SECOND
"""The pause after an attempt to pack the segment with a snapshot's reset record (`log/storage/resets.py`)."""


class _ListedPartition(NamedTuple):
    """A partition, as a compaction pass found it at its start."""

    needs: PartitionRetention
    audit_bytes_from: Offset
    """Its batches below this offset are beyond the audit retention by bytes, however young they are."""


_PartitionListing = dict[tuple[QueueId, PartitionNumber], _ListedPartition]


class ReplicaRetention:
    """Runs one replica's truncation, compaction and expiry."""

    def __init__(
        self,
        group: ReplicaView,
        clock: Clock,
        tuning: Tuning,
        propose: Propose,
        # Lets compaction reach the log's end if the disk is short of space.
        reclaimer: SpaceReclaimer,
        copy_lock: CopyLock,  # One group of the node at a time copies to kept files.
    ) -> None:
        self._group = group
        self._tuning = tuning
        self._reclaimer = reclaimer
        self._leftovers = MovedPartitionCleanup(group, tuning, reclaimer)
        self._proposer = RetentionProposer(group, propose)
        self._machine = group.machine if isinstance(group.machine, Retaining) else None
        # A self-contained state machine never reads its log again, so a snapshot replaces the log.
        self._self_contained = group.machine if isinstance(group.machine, SelfContained) else None
        self._keeper: KeptFileMaintainer | None = None
        self._truncator: Truncator | None = None
        if self._machine is not None:
            self._keeper = KeptFileMaintainer(group, self._machine, copy_lock)
            self._truncator = Truncator(group, self._machine, tuning, self._proposer)
        now = clock.monotonic()
        self._deadline = Micros(now) if self._machine is not None else NEVER
        self._next_pass = Micros(now + tuning.retention_us)
        self._next_expiry = Micros(now + tuning.expire_us)
        self._next_reset_packing = Micros(0)
        self._pass: Iterator[int] | None = None
        self._expiry: LogQueueExpiry | None = None
        self._pass_bound = group.log.compaction.bound
        """The compaction bound at which the latest pass began."""
        self._erasure_point = Index(0)
        """How far erasure has asked the next pass to truncate, or 0."""
        self.paused_by: dict[object, None] = {}
        """The captures of rule 5, as an ordered set. A capture is valid only while it is still listed here."""
        # The log checks its kept files against what the state machine needs. After a restart it has
        # to wait for the replay, because an old state needs messages that are rightly gone.
        group.log.kept.machine = self._machine
        group.log.below.is_replayed = lambda: group.applied_index >= group.log.state.commit_index

    @property
    def deadline(self) -> Micros:
        if self._keeper is None or self.paused_by:
            return self._deadline
        return min(self._deadline, self._keeper.deadline)

    def tick(self, now: Micros) -> None:
        log = self._group.log
        if self._self_contained is not None:
            truncate(self._group, self._self_contained, self._tuning.snapshot_entries)
        if self._machine is None or self._keeper is None:
            return
        # This goes on during a pause: the captured state needs none of these entries.
        self._delete_truncated_entries(self._machine)
        if self.paused_by and not log.is_full:
            self._deadline = Micros(now + SECOND)
            return
        self.paused_by.clear()
        self._keeper.tick(now)
        if log.is_pressed and self._pass is None:
            self._hasten_next_pass(now)
            self._deadline = min(self._deadline, self._next_pass)
        if self._pass is None and now >= self._next_reset_packing and log.compaction.can_pack_reset:
            self._pass = log.compaction.pack_reset()
            self._next_reset_packing = Micros(now + _RESET_RETRY_US)
            self._deadline = now
        if now < self._deadline and log.compaction.bound == self._pass_bound:
            return
        if log.needs_snapshot:  # Rule 2.
            self._deadline = Micros(now + SECOND)
            return
        self.extend_log_back()
        self._step_expiry(self._machine, now)
        has_new_bound = log.compaction.bound != self._pass_bound
        if self._pass is None and (now >= self._next_pass or has_new_bound):
            self._begin_pass(now)
        pause = NEVER if self._pass is None else self._step_pass()
        if self._leftovers.wants_pass_soon:
            self._hasten_next_pass(now)
        next_pass = self._next_pass if self._pass is None else NEVER
        is_expiring = self._expiry is not None and self._expiry.is_busy
        next_expiry = Micros(now + _WAIT_US) if is_expiring else self._next_expiry
        self._deadline = min(next_pass, next_expiry, Micros(now + pause))

    def resume(self, owner: object) -> None:
        """End a pause, and run at the next tick.

        A standby's next pause may begin before a later deadline, so that the jobs would never run.
        """
        if owner in self.paused_by:
            del self.paused_by[owner]
            self._deadline = Micros(0)

    def erase_kept_files(
        self, cutoff: Micros, obsolete: Collection[tuple[QueueId, PartitionNumber]] = ()
    ) -> KeptErasure:
        """Have every kept file rewritten that holds a dead message, and return the progress to poll.

        The leader's log time has reached `cutoff`, so audit retentions that end by then are over.
        All batches of the partitions in `obsolete` count as dead, if those have left the group.
        A later call replaces the request. It covers the files that exist now, so call it after the log's
        entries have been deleted. It waits without a blocker during a pause (rule 5) and a replay.
        A replaced file stays on disk while a remote reader has a lease on it (`log.listings`).
        """
        assert self._keeper is not None, "only a queue group has kept files"
        self._group.wake_for_maintenance()
        return self._keeper.erase(KeptErasure(cutoff, obsolete))

    def truncate_soon(self, through: Index) -> None:
        """On a leader, have the next pass begin now and truncate through this entry, past live messages.

        The request may be lost or cut short, so the caller repeats it until the log is truncated.
        """
        self._erasure_point = through
        self._next_pass = Micros(0)
        self._run_soon()

    def expire_soon(self) -> None:
        """On a leader, search for expired messages now."""
        self._next_expiry = Micros(0)
        self._run_soon()

    def _run_soon(self) -> None:
        self._deadline = Micros(0)
        self._group.wake_for_maintenance()

    def extend_log_back(self) -> None:
        """Extend a log that began with a peer's snapshot back to the truncation point.

        A snapshot has no message bodies, and the entries in between may hold needed ones. They
        become a hole, which repair fills from the peers. A log that had entries before the snapshot has
        kept them, and only records that.
        """
        if self._machine is None:
            return
        compaction = self._group.log.compaction
        point, chain = self._machine.released
        if point < compaction.base.index:
            # The state machine records neither the term nor the time of that entry.
            base = SnapshotMeta(point, Term(0), chain, Micros(0), compaction.base.membership)
            compaction.begin_before(base)
        compaction.record_reset()

    def _delete_truncated_entries(self, machine: Retaining) -> None:
        if machine.passing is not None:
            return  # The entries may hold needed messages, so they are deleted only after a copy.
        log = self._group.log
        compaction = log.compaction
        point, chain = machine.released
        if compaction.base.index < point <= compaction.bound:
            compaction.release(point, chain)
        elif log.holes and log.holes[0].last <= compaction.bound < point:
            # The peers may have deleted the hole's entries, so it must not wait for further snapshots.
            chain_at_bound = log.chain(compaction.bound)
            if chain_at_bound is not None:
                compaction.release(compaction.bound, chain_at_bound)

    def _step_expiry(self, machine: Retaining, now: Micros) -> None:
        if not self._group.leading:
            self._expiry = None
        elif self._expiry is None:
            self._expiry = LogQueueExpiry(self._group, machine, self._proposer)
        if now >= self._next_expiry:
            self._next_expiry = Micros(now + self._tuning.expire_us)
            # The same timer notices partitions that have moved, whose space is not to wait for long.
            if self._leftovers.refresh():
                self._next_pass = now
            if self._expiry is not None:
                self._expiry.begin_round()
        if self._expiry is not None:
            self._expiry.step()

    # --- A compaction pass --------------------------------------------------------------------

    @property
    def _is_blocked_by_holes(self) -> bool:
        """Whether rule 2 forbids a pass."""
        log = self._group.log
        needs_space = log.is_pressed and not self._group.leading and len(self._group.nodes) > 1
        return bool(log.holes) and not needs_space

    def _hasten_next_pass(self, now: Micros) -> None:
        self._next_pass = min(self._next_pass, Micros(now + self._reclaimer.interval))

    def _begin_pass(self, now: Micros) -> None:
        log = self._group.log
        self._pass_bound = log.compaction.bound
        interval = self._reclaimer.interval if log.is_pressed else self._tuning.retention_us
        self._next_pass = Micros(now + interval)
        self._leftovers.refresh()
        if self._keeper is not None:
            self._keeper.should_merge = True
        # Before the second snapshot the bound is 0, and nothing can be compacted. A pass then helps
        # only if it has a reason to ask for early snapshots.
        may_free_space = self._pass_bound > 0 or log.is_pressed or bool(self._leftovers.moved)
        # The truncation is planned from the partitions and batches that are applied and written.
        group = self._group
        erasure_point = min(self._erasure_point, group.applied_index, group.raft.durable_index)
        self._erasure_point = Index(0)
        if self._is_blocked_by_holes or not (may_free_space or erasure_point):
            return
        # Old snapshots are starting points for replaying history. They are useless before the log's
        # first entry, and all are given up under rule 4.
        oldest_useful = self._pass_bound if log.is_pressed else Index(log.first_index - 1)
        log.snapshots.forget_before(oldest_useful)
        self._pass = self._pass_steps(now, erasure_point)

    def _step_pass(self) -> Micros:
        """Run one step of the pass if it gets a time slice, and return the pause before the next."""
        pause = NEVER

        def step() -> bool:
            nonlocal pause
            assert self._pass is not None
            size = next(self._pass, None)
            if size is None:
                self._pass = None
            else:
                pause = Micros(max(size * SECOND // COMPACTION_BYTES_PER_SECOND, _WAIT_US))
            return False

        self._group.background.take_turn(self._run_soon, step)
        return pause

    def _pass_steps(self, now: Micros, erasure_point: Index) -> Iterator[int]:
        """Yield the bytes that each step has processed. Entries are applied between the steps."""
        group = self._group
        log = group.log
        machine = self._machine
        assert machine is not None
        assert self._keeper is not None
        assert self._truncator is not None
        # An arrival is a partition's move into this group.
        log.compaction.forget_arrivals(is_deleted=lambda queue, partition: machine.kept_of(queue, partition) is None)
        history = AuditHistory(group, machine)
        listing: _PartitionListing = {}
        listed_at = group.applied_index
        audit_limits: set[Index] = set()
        unneeded_through = self._pass_bound
        for needs in machine.kept():
            audit_bytes_from = log.extent.begin_of_newest(needs.queue, needs.partition, self._tuning.sizes.audit_bytes)
            listed = _ListedPartition(needs, audit_bytes_from)
            listing[needs.queue, needs.partition] = listed
            audit_limits.add(self._audit_limit(listed, history))
            # Needed messages below `passed` are in kept files, and no longer hold the log back.
            first_needed = max(needs.needed_from, needs.passed)
            needed_entry = log.extent.index_of(needs.queue, needs.partition, first_needed)
            if needed_entry is not None:
                unneeded_through = min(unneeded_through, Index(needed_entry - 1))
            if len(listing) % _PARTITIONS_PER_STEP == 0:
                yield 0
                if self._is_blocked_by_holes:
                    return
        # No consumer and no audit needs an entry up to here. What is truncated stays so, even if an
        # audit retention has been raised since.
        unneeded_through = min([unneeded_through, *audit_limits])
        unneeded_through = max(unneeded_through, truncation_point(machine))
        if group.leading:
            yield from self._truncator.propose(
                (listed.needs for listed in listing.values()),
                history,
                now,
                unneeded_through=unneeded_through,
                compaction_bound=self._pass_bound,
                audit_limits=audit_limits,
                at_least=erasure_point,
            )
        # Rewriting entries that are about to be truncated is wasted work, with two exceptions. A
        # follower that is short of space cannot count on a truncation, because the leader's disk may
        # have space. And without space for the copy to kept files, the truncation cannot be carried out.
        cannot_wait = (log.is_pressed and not group.leading) or self._keeper.is_stalled
        skip_through = Index(0) if cannot_wait else max(unneeded_through, truncation_point(machine))
        find_dead = self._dead_range_finder(listing, listed_at, history)
        if not self._is_blocked_by_holes:
            # These two ask for early snapshots and segments, so that a later pass can reach dead
            # bodies at the end of the log.
            yield from self._reclaimer.unblock(find_dead, now)
            yield from self._leftovers.unblock(find_dead, now)
            yield from log.compaction.passes(find_dead, after=skip_through)

    def _audit_limit(self, listed: _ListedPartition, history: AuditHistory) -> Index:
        """Return the last entry that is beyond a partition's audit retention, by age or by bytes."""
        log = self._group.log
        if log.is_pressed:  # Rule 4.
            return self._pass_bound
        needs = listed.needs
        first_retained = 1
        if (first_young := history.first_young(needs.audit_us)) is not None:
            first_retained = max(first_retained, first_young)
        if listed.audit_bytes_from > needs.passed:
            by_bytes = log.extent.index_of(needs.queue, needs.partition, listed.audit_bytes_from)
            if by_bytes is not None:
                first_retained = max(first_retained, by_bytes)
        return Index(first_retained - 1)

    def _dead_range_finder(
        self, listing: _PartitionListing, listed_at: Index, history: AuditHistory
    ) -> DeadRangeFinder:
        """Return a function that finds the offset ranges whose bodies can be dropped now.

        The listing began when entry `listed_at` was the last applied one.
        """
        machine = self._machine
        is_pressed = self._group.log.is_pressed
        assert machine is not None

        def find_dead(
            queue: QueueId, partition: PartitionNumber, start: Offset, stop: Offset, last_entry: Index, /
        ) -> list[tuple[int, int]]:
            if not is_pressed:  # Rule 4.
                listed = listing.get((queue, partition))
                if listed is None:
                    # With newer entries, the partition may have appeared since the listing, and its
                    # audit retention is not known. Otherwise it is gone, and has none.
                    if last_entry > listed_at:
                        return []
                elif listed.needs.is_moving:
                    return []  # The audit retention that it will have after its move is not known.
                else:
                    first_young = history.first_young(listed.needs.audit_us)
                    if first_young is None or last_entry >= first_young:
                        # The range is cut before the state machine searches it. Only the returned
                        # ranges count toward a step's limit, so cutting afterwards could make a step long.
                        stop = min(stop, listed.audit_bytes_from)
            return machine.settled(queue, partition, start, stop) if start < stop else []

        return find_dead
