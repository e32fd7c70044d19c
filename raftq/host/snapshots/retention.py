"""Decides when a replica truncates its log and drops message bodies that are no longer needed.

The state machine reports what it still needs (`raftq.machine.Retaining`), and the log reports where
that is stored and how old it is (`raftq.storage.extent`).

Truncation    The leader finds the last entry R such that no body up to R is needed, and all of them
              are beyond their queue's audit retention, by age or by bytes. It proposes a *release*
              up to R, which every replica validates again when it applies it. Each replica then
              deletes its files up to R, once it has a later snapshot.
Passing       If old messages hold R back, a release passes them (`passing.py`), and each replica
              copies them to its kept files first (`keeper.py`).
Dead bodies   Above R, each replica independently compacts bodies that are settled and old enough.
              Files may then differ between replicas; chain values do not.
Expiry        Partitions of log queues expire messages by age and size. The leader proposes the bounds.

Rules:

1. Age is measured in log time, on which all replicas agree, never by this node's clock.
2. No compaction pass starts while the log has holes or lacks its snapshot.
3. Work is throttled, and done in slices of a few milliseconds.
4. On a nearly full disk, history is dropped whatever its age, before publishes have to be refused.
5. The cut of a backup or a standby pauses all of these on the leader, unless the disk is full.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Final

from raftq import levels
from raftq.env import Clock
from raftq.host.history import History, log_time
from raftq.host.proposals.acks import Propose
from raftq.host.snapshots import passing
from raftq.host.snapshots.keeper import CopyTurn, Keeper
from raftq.host.snapshots.moved import Leftovers
from raftq.host.snapshots.reclaim import SpaceReclaimer
from raftq.host.snapshots.releases import ReleasePlan
from raftq.host.snapshots.truncation import truncate
from raftq.host.tuning import Tuning
from raftq.host.view import ReplicaView
from raftq.ids import NEVER, Index, Micros, Offset, Partition, QueueId, Term
from raftq.limits import COMPACTION_BYTES_PER_SECOND, SECOND
from raftq.machine import Bound, Kept, PastBound, Retaining, SelfContained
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
        turn: CopyTurn,
        node_level: Callable[[], int],
    ) -> None:
        self._node_level = node_level
        self._reclaimer = reclaimer
        self._leftovers = Leftovers(group, tuning, reclaimer)
        self._submit = propose
        self._group = group
        self._tuning = tuning
        self._machine = group.machine if isinstance(group.machine, Retaining) else None
        self._self_contained = group.machine if isinstance(group.machine, SelfContained) else None
        now = clock.monotonic()
        self._deadline = Micros(now) if self._machine is not None else NEVER
        self._next_pass = Micros(now + tuning.retention_micros)
        self._next_expiry = Micros(now + tuning.expire_micros)
        self._pass: Iterator[int] | None = None
        self._bound = group.log.compaction.bound
        self._expiry: Iterator[bool] | None = None
        self._proposing: set[str] = set()
        self.paused_by: dict[object, None] = {}
        """Each must check that it is still listed: a full disk clears them."""
        self._keeper = Keeper(group, self._machine, turn) if self._machine is not None else None
        self._weighed: tuple[int, int] | None = None
        """The time and the log's written bytes when the log was last weighed."""
        group.log.kept.machine = self._machine
        group.log.below.is_replayed = lambda: group.applied_index >= group.log.state.commit_index

    @property
    def deadline(self) -> Micros:
        if self._keeper is None or self.paused_by:
            return self._deadline
        return min(self._deadline, self._keeper.deadline)

    def tick(self, now: Micros) -> None:
        group, compaction = self._group, self._group.log.compaction
        if self._self_contained is not None:
            truncate(group, self._self_contained, self._tuning.snapshot_entries)
        if self._machine is None or self._keeper is None:
            return
        released, chain = self._machine.released
        if self._machine.passing is None and compaction.base.index < released <= compaction.bound:
            compaction.release(released, chain)
        if self.paused_by and not group.log.is_full:
            self._deadline = Micros(now + SECOND)
            return
        self.paused_by.clear()
        self._keeper.tick(now)
        if group.log.is_pressed and self._pass is None:
            self._next_pass = min(self._next_pass, Micros(now + self._reclaimer.interval))
            self._deadline = min(self._deadline, self._next_pass)
        if now < self._deadline and compaction.bound == self._bound:
            return
        if group.log.needs_snapshot:
            self._deadline = Micros(now + SECOND)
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
        self._deadline = min(next_pass, next_expiry, Micros(now + pause))

    def resume(self, owner: object) -> None:
        """Run at the next tick: a standby's next pause may begin before a later deadline."""
        if owner in self.paused_by:
            del self.paused_by[owner]
            self._deadline = Micros(0)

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
        if self._keeper is not None:
            self._keeper.should_merge = True
        if log.holes or not (self._bound or log.is_pressed or self._leftovers.moved):
            return
        log.snapshots.forget_before(self._bound if log.is_pressed else Index(log.first_index - 1))
        self._pass = self._steps(now)

    def _steps(self, now: Micros) -> Iterator[int]:
        """Yields the bytes that each step has rewritten."""
        machine, group, log = self._machine, self._group, self._group.log
        assert machine is not None
        assert self._keeper is not None
        log.compaction.forget_arrivals(lambda *key: machine.kept_of(*key) is None)
        kept: dict[_Key, tuple[Kept, Offset]] = {}
        history, old = History(group, machine), set[Index]()
        releasable, listed_at = self._bound, group.applied_index
        for each in machine.kept():
            newest = log.extent.begin_of_newest(
                each.queue, each.partition, self._tuning.sizes.audit_bytes
            )
            kept[each.queue, each.partition] = each, newest
            old.add(self._old_through(each, newest, history))
            first = max(each.needed_from, each.passed)
            if (needed := log.extent.index_of(each.queue, each.partition, first)) is not None:
                releasable = min(releasable, Index(needed - 1))
            if not len(kept) % _PARTITIONS_PER_STEP:
                yield 0
                if log.holes:
                    return
        releasable = max(min([releasable, *old]), machine.released[0])
        if group.leading:
            past = yield from self._passable(releasable, old, history, now)
            is_past = past > releasable or machine.passing is not None
            partitions = (each for each, _ in kept.values())
            yield from self._release(
                max(past, releasable), partitions, history if is_past else None
            )
        # Skip entries that are about to be released, except on a replica that is short of space:
        # the leader's disk may have room, so the release may not come, and a copy needs room too.
        is_short = (log.is_pressed and not group.leading) or self._keeper.is_stalled
        will_go = Index(0) if is_short else max(releasable, machine.released[0])
        finder = self._dead_range_finder(kept, listed_at, history)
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
        self, kept: dict[_Key, tuple[Kept, Offset]], listed_at: Index, history: History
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
            if not is_pressed and (last > listed_at if found is None else found[0].is_moving):
                return []  # Its audit retention is not known.
            if found is not None and not is_pressed:
                young = history.first_young(found[0].audit_micros)
                if young is None or last >= young:
                    # Before asking the state machine: only parts that are returned count towards a step.
                    stop = Offset(min(stop, found[1]))
            return machine.settled(queue, partition, start, stop) if start < stop else []

        return dead

    def _old_through(self, kept: Kept, newest: Offset, history: History) -> Index:
        """The last entry that is beyond a partition's audit retention, by age or by bytes."""
        log = self._group.log
        if log.is_pressed:
            return self._bound
        old = history.first_young(kept.audit_micros)
        is_over = newest > kept.passed
        many = log.extent.index_of(kept.queue, kept.partition, newest) if is_over else None
        return Index(max(old or 1, many or 1) - 1)

    # --- The leader's proposals -----------------------------------------------------------------

    def _passable(
        self, after: Index, old: set[Index], history: History, now: Micros
    ) -> Generator[int, None, Index]:
        """How far to release past live messages, or 0. Activates the feature level for that."""
        machine, log, tuning = self._machine, self._group.log, self._tuning
        assert machine is not None
        if after >= self._bound or not old or not levels.KEPT_FILES.at(self._node_level()):
            return Index(0)
        if self._weighed is not None and not log.is_pressed:
            has_grown = 2 * (log.bytes_written - self._weighed[1]) >= passing.worthwhile_bytes(
                tuning
            )
            if not has_grown and now - self._weighed[0] < tuning.retention_micros:
                return Index(0)
        self._weighed = now, log.bytes_written
        weights = yield from passing.weigh(
            log, machine, history, after=after, old_for_all=min(old), old_for_some=max(old)
        )
        through = passing.choose(weights, tuning, has_room=not log.is_pressed)
        if through and (command := machine.enable_passing_command()) is not None:
            yield from self._propose_and_wait(command, "activation")
        return through if machine.enable_passing_command() is None else Index(0)

    def _release(self, through: Index, kept: Iterable[Kept], past: History | None) -> Iterator[int]:
        """Propose to release the entries up to `through`. Applying it checks that nothing has become needed."""
        machine, group, log = self._machine, self._group, self._group.log
        assert machine is not None
        previous, term = machine.released[0], group.raft.term
        after = max(log.compaction.base.index, previous)
        if through < after or (through == after and past is None):
            return
        plan, extent = ReleasePlan(after, through), log.extent
        for visited, each in enumerate(kept, 1):
            key = each.queue, each.partition
            first = extent.first_offset_after(*key, through)
            lowest = each.needed_from if first is None else min(first, each.needed_from)
            passed = each.passed
            if past is not None:
                passed = each.end if first is None else first
                lowest = max(min(lowest, passed, past.start(each)), each.released)
            # Naming an empty partition lets it rest.
            is_empty = first is None and lowest == each.released
            if lowest > each.released or (through > after and (is_empty or passed > each.passed)):
                oldest = extent.first_offset_after(*key, after)
                index = None if oldest is None else extent.index_of(*key, oldest)
                audit_from = None if past is None else past.start(each)
                plan.add(PastBound(*key, lowest, passed, each.arrival, audit_from), index)
            if not visited % _PARTITIONS_PER_STEP:
                yield 0
                if log.holes:
                    return
        for last, bounds in plan.commands():
            is_current = group.leading and (group.raft.term, machine.released[0]) == (
                term,
                previous,
            )
            if not is_current or log.holes or (chain := log.chain(last)) is None:
                return
            if past is None:
                command = machine.release_command(
                    last, chain, tuple(Bound(*each[:3]) for each in bounds)
                )
            else:
                command = machine.release_past_command(last, chain, bounds)
            yield from self._propose_and_wait(command, "release")
            previous = last

    def _propose_and_wait(self, command: bytes, what: str) -> Iterator[int]:
        self._propose(command, what)
        while what in self._proposing and not self._group.log.shortage:
            yield 0

    def _expire(self) -> Iterator[bool]:
        """Propose new lower bounds for log queues' partitions that exceed their age or size limit."""
        machine, log = self._machine, self._group.log
        assert machine is not None
        bounds: list[Bound] = []
        for visited, each in enumerate(machine.expiring(), 1):
            lowest = Offset(0)
            if each.expire_micros is not None:
                timestamp = Micros(log_time(self._group) - each.expire_micros)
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
