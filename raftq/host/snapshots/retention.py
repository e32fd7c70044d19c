"""Decides when a replica truncates its log and drops message bodies that are no longer needed.

The state machine reports what it still needs (`raftq.machine.Retaining`), and the log reports where
that is stored and how old it is (`raftq.storage.group_log.Extent`).

Truncation    The leader finds the last entry R such that no body up to R is needed, and all of them
              are beyond their queue's audit retention, by age or by bytes. It proposes a *release*
              up to R, which every replica validates again when it applies it. Each replica then
              deletes its files up to R, once it has a later snapshot.
Dead bodies   Above R, each replica independently compacts bodies that are settled and old enough.
              Files may then differ between replicas; chain values do not.
Expiry        Partitions of log queues expire messages by age and size. The leader proposes the bounds.

Rules:

1. Age is measured in log time, on which all replicas agree, never by this node's clock.
2. No compaction pass starts while the log has holes or lacks its snapshot.
3. Work is throttled, and done in slices of a few milliseconds.
4. On a nearly full disk, history is dropped whatever its age, before publishes have to be refused.
5. The cut of a backup or a standby pauses all three on the leader, unless the disk is full.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from raftq.env import Clock
from raftq.host.proposals.acks import Propose
from raftq.host.snapshots.moved import Leftovers
from raftq.host.snapshots.reclaim import SpaceReclaimer
from raftq.host.snapshots.releases import ReleasePlan
from raftq.host.snapshots.truncation import truncate
from raftq.host.tuning import Tuning
from raftq.host.view import ReplicaView
from raftq.ids import NEVER, Index, Micros, Offset, Partition, QueueId, Term
from raftq.limits import COMPACTION_BYTES_PER_SECOND, SECOND
from raftq.machine import Bound, Kept, Retaining, SelfContained
from raftq.observability.logs import logger
from raftq.raft import SnapshotMeta
from raftq.storage.compaction import DeadRangeFinder

_log = logger("raftq.host")

_WAIT_MICROS: Final = 5_000
"""The minimum pause between two steps of a pass, which leaves the loop and the disk to other work."""
_PARTITIONS_PER_STEP: Final = 200
_EXPIRIES_PER_STEP: Final = 50
"""Each searches the log on disk."""

_Key = tuple[QueueId, Partition]


class Retention:
    """Runs one replica's truncation, compaction and expiry."""

    def __init__(
        self,
        group: ReplicaView,
        clock: Clock,
        tuning: Tuning,
        propose: Propose,
        reclaimer: SpaceReclaimer,
    ) -> None:
        self._reclaimer = reclaimer
        self._leftovers = Leftovers(group, tuning, reclaimer)
        self._submit = propose
        self._group = group
        self._tuning = tuning
        self._machine = group.machine if isinstance(group.machine, Retaining) else None
        self._self_contained = group.machine if isinstance(group.machine, SelfContained) else None
        now = clock.monotonic()
        self.deadline = Micros(now) if self._machine is not None else NEVER
        self._next_pass = Micros(now + tuning.retention_micros)
        self._next_expiry = Micros(now + tuning.expire_micros)
        self._pass: Iterator[int] | None = None
        self._bound = group.log.compaction.bound
        self._expiry: Iterator[bool] | None = None
        self._proposing: set[str] = set()
        self.paused_by: dict[object, None] = {}
        """Each must check that it is still listed: a full disk clears them."""
        self._young: dict[Micros, Index | None] = {}
        """Caches `_first_young` for this pass, because it reads from disk."""

    def tick(self, now: Micros) -> None:
        group, compaction = self._group, self._group.log.compaction
        if self._self_contained is not None:
            truncate(group, self._self_contained, self._tuning.snapshot_entries)
        if self._machine is None:
            return
        released, chain = self._machine.released
        if compaction.base.index < released <= compaction.bound:
            compaction.release(released, chain)
        if self.paused_by and not group.log.is_full:
            self.deadline = Micros(now + SECOND)
            return
        self.paused_by.clear()
        if group.log.is_pressed and self._pass is None:
            self._next_pass = min(self._next_pass, Micros(now + self._reclaimer.interval))
            self.deadline = min(self.deadline, self._next_pass)
        if now < self.deadline and compaction.bound == self._bound:
            return
        if group.log.needs_snapshot:
            self.deadline = Micros(now + SECOND)
            return
        self.extend_log_back()
        if now >= self._next_expiry:
            self._next_expiry = Micros(now + self._tuning.expire_micros)
            if self._leftovers.refresh():
                self._next_pass = now
            self._expiry = self._expiry or self._expire()
        if self._expiry is not None and not (group.leading and next(self._expiry, False)):
            self._expiry = None
        if self._pass is None and (now >= self._next_pass or self._bound != compaction.bound):
            self._begin(now)
        pause = NEVER if self._pass is None else self._advance()
        if self._leftovers.rounds or self._leftovers.is_early:
            self._next_pass = min(self._next_pass, Micros(now + self._reclaimer.interval))
        next_pass = self._next_pass if self._pass is None else NEVER
        next_expiry = self._next_expiry if self._expiry is None else Micros(now + _WAIT_MICROS)
        self.deadline = min(next_pass, next_expiry, Micros(now + pause))

    def resume(self, owner: object) -> None:
        """Run at the next tick: a standby's next pause may begin before a later deadline."""
        if owner in self.paused_by:
            del self.paused_by[owner]
            self.deadline = Micros(0)

    def extend_log_back(self) -> None:
        """Extend a log that began with a peer's snapshot back to the last release; repair fills it."""
        if self._machine is None:
            return
        compaction = self._group.log.compaction
        released, chain = self._machine.released
        if released < compaction.base.index:
            members = compaction.base.membership
            compaction.begin_before(SnapshotMeta(released, Term(0), chain, Micros(0), members))

    # --- A pass -------------------------------------------------------------------------------

    def _begin(self, now: Micros) -> None:
        log = self._group.log
        self._bound = log.compaction.bound
        every = self._reclaimer.interval if log.is_pressed else self._tuning.retention_micros
        self._next_pass = Micros(now + every)
        self._leftovers.refresh()
        if log.holes or not (self._bound or log.is_pressed or self._leftovers.moved):
            return
        log.snapshots.forget_before(self._bound if log.is_pressed else Index(log.first_index - 1))
        self._young.clear()
        self._pass = self._steps(now)

    def _steps(self, now: Micros) -> Iterator[int]:
        """Yields the bytes that each step has rewritten."""
        machine, group, log = self._machine, self._group, self._group.log
        assert machine is not None
        kept: dict[_Key, tuple[Kept, Offset]] = {}
        releasable, listed_at = self._bound, group.applied_index
        for each in machine.kept():
            newest = log.extent.begin_of_newest(each.queue, each.partition, each.audit_bytes)
            kept[each.queue, each.partition] = each, newest
            releasable = min(releasable, self._releasable_of(each, newest))
            if not len(kept) % _PARTITIONS_PER_STEP:
                yield 0
                if log.holes:
                    return
        if group.leading:
            yield from self._release(releasable, (each for each, _ in kept.values()))
        # Skip entries that are about to be released, except on a follower that is short of space:
        # the leader's disk may have room, so the release may not come.
        will_go = releasable if group.leading or not log.is_pressed else Index(0)
        finder = self._dead_range_finder(kept, listed_at)
        if not log.holes:
            yield from self._reclaimer.unblock(finder, now)
            yield from self._leftovers.unblock(finder, now)
            yield from log.compaction.passes(finder, after=will_go)

    def _advance(self) -> Micros:
        """Run one step of the pass, and return the pause before the next."""
        assert self._pass is not None
        size = next(self._pass, None)
        if size is None:
            self._pass = None
            return NEVER
        return Micros(max(size * SECOND // COMPACTION_BYTES_PER_SECOND, _WAIT_MICROS))

    def _dead_range_finder(
        self, kept: dict[_Key, tuple[Kept, Offset]], listed_at: Index
    ) -> DeadRangeFinder:
        """A function that returns the offset ranges whose bodies can be dropped now.

        `kept` has the partitions at entry `listed_at`, each with the start of its newest `audit_bytes`.
        """
        machine, is_pressed = self._machine, self._group.log.is_pressed
        assert machine is not None

        def dead(
            queue: QueueId, partition: Partition, start: Offset, stop: Offset, last: Index, /
        ) -> list[tuple[int, int]]:
            found = kept.get((queue, partition))
            if found is None and last > listed_at and not is_pressed:
                return []  # Its audit retention is not known.
            if found is not None and not is_pressed:
                young = self._first_young(found[0].audit_micros)
                if young is None or last >= young:
                    # Before asking the state machine: only parts that are returned count towards a step.
                    stop = Offset(min(stop, found[1]))
            return machine.settled(queue, partition, start, stop) if start < stop else []

        return dead

    def _first_young(self, audit_micros: Micros) -> Index | None:
        """The first entry no older than `audit_micros`, or None if unknown. Fixed during a pass."""
        if audit_micros not in self._young:
            timestamp = Micros(self._log_time() - audit_micros + 1)
            self._young[audit_micros] = self._group.log.extent.first_index_since(timestamp)
        return self._young[audit_micros]

    def _log_time(self) -> Micros:
        group = self._group
        return group.raft.log_time() if group.leading else group.raft.log.last_log_time

    # --- The leader's proposals -----------------------------------------------------------------

    def _release(self, through: Index, kept: Iterable[Kept]) -> Iterator[int]:
        """Propose to release the entries up to `through`. Applying it checks that nothing has become needed."""
        machine, group, log = self._machine, self._group, self._group.log
        assert machine is not None
        previous, term = machine.released[0], group.raft.term
        after = max(log.compaction.base.index, previous)
        if through <= after or "release" in self._proposing:
            return
        plan, extent = ReleasePlan(after, through), log.extent
        for visited, each in enumerate(kept, 1):
            key = each.queue, each.partition
            first = extent.first_offset_after(*key, through)
            lowest = each.needed_from if first is None else min(first, each.needed_from)
            # Naming an empty partition lets it rest.
            if lowest > each.released or (first is None and lowest == each.released):
                oldest = extent.first_offset_after(*key, after)
                index = None if oldest is None else extent.index_of(*key, oldest)
                plan.add(Bound(*key, lowest), index)
            if not visited % _PARTITIONS_PER_STEP:
                yield 0
                if log.holes:
                    return
        for last, bounds in plan.commands():
            while "release" in self._proposing:
                yield 0
            is_current = group.leading and (group.raft.term, machine.released[0]) == (
                term,
                previous,
            )
            if not is_current or log.holes or (chain := log.chain(last)) is None:
                return
            self._propose(machine.release_command(last, chain, bounds), "release")
            previous = last

    def _releasable_of(self, kept: Kept, newest: Offset) -> Index:
        """The last entry up to which a partition needs nothing and has kept enough."""
        extent, log = self._group.log.extent, self._group.log
        nothing = Index(0)
        needed = extent.index_of(kept.queue, kept.partition, kept.needed_from)
        free = self._bound if needed is None else Index(needed - 1)
        if log.is_pressed or free <= log.compaction.base.index:
            return free
        old = self._first_young(kept.audit_micros)
        many = extent.index_of(kept.queue, kept.partition, newest) if newest else None
        limits = [Index(index - 1) for index in (old, many) if index is not None]
        return min(free, max(limits, default=nothing))

    def _expire(self) -> Iterator[bool]:
        """Propose new lower bounds for log queues' partitions that exceed their age or size limit."""
        machine, log = self._machine, self._group.log
        assert machine is not None
        bounds: list[Bound] = []
        for visited, each in enumerate(machine.expiring(), 1):
            lowest = Offset(0)
            if each.expire_micros is not None:
                timestamp = Micros(self._log_time() - each.expire_micros)
                since = log.extent.first_offset_since(each.queue, each.partition, timestamp)
                if since is not None:
                    end = _end(log.offsets(each.queue, each.partition))
                    lowest = end if since.offset is None else since.offset
            if each.expire_bytes is not None:
                newest = log.extent.begin_of_newest(each.queue, each.partition, each.expire_bytes)
                lowest = max(lowest, newest)
            if lowest > each.needed_from:
                bounds.append(Bound(each.queue, each.partition, lowest))
            if not visited % _EXPIRIES_PER_STEP:
                self._propose_expiry(bounds)
                yield True
                while "expire" in self._proposing:
                    yield True
        self._propose_expiry(bounds)

    def _propose_expiry(self, bounds: list[Bound]) -> None:
        assert self._machine is not None
        if bounds and "expire" not in self._proposing:
            self._propose(self._machine.expire_command(tuple(bounds)), "expire")
        bounds.clear()

    def _propose(self, command: bytes, what: str) -> None:
        self._proposing.add(what)

        def done(reply: object, _position: object) -> None:
            self._proposing.discard(what)
            if isinstance(reply, Exception):
                _log.info(f"{what} refused", group=self._group.group, reason=str(reply))

        self._submit(command, done)


def _end(offsets: tuple[Offset, Offset] | None) -> Offset:
    return Offset(0) if offsets is None else offsets[1]
