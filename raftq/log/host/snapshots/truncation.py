"""The leader's step of a compaction pass: it chooses a new truncation point, and proposes it.

The truncation point is the entry up to which a group no longer needs its log. Stored names call it
`released`. An ordinary truncation stops before the first entry that a consumer or an audit needs.
If a few old messages hold that point back, a *passing* truncation goes beyond them, and each replica
copies them to *kept files* beside the log before it deletes their entries (`kept_files.py`).
After a group's first passing truncation, needed messages may lie below the truncation point, so the state
machine refuses ordinary ones from then on.

A truncation also gives new bounds to the partitions that it affects. These are offsets, not entries,
although the lower one is stored under the name `released` too:

                  released                      passed
    -----------------|-----------------------------|--------------------->  offsets
           gone         in kept files, if needed        in the log

Rules:

1. The plan is made while entries are being applied, so it may be stale. Every replica validates each
   command again when it applies it, and refuses one that would drop a needed message.
2. Nothing is proposed while the log has a hole, in which batches cannot be located.
3. A passing truncation goes only as far as a majority of the voters is intact. Otherwise the second copy
   of a message could be among a follower's unconfirmed entries (`log/storage/resets.py`), and the truncation would
   delete the entries that confirm it.

`choose_passing_point` decides how far a passing truncation goes, and `TruncationPlan` splits a truncation among several
commands. `RetentionProposer` proposes them, and those of expiry, and tracks which are in flight. A refused command is
only logged. The next round finds the same work again, from a newer state.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Final, Literal, NamedTuple

from raftq.base.ids import Index, Micros, Offset
from raftq.base.observability.logs import logger
from raftq.log.host.audit_history import AuditHistory, complement
from raftq.log.host.proposals import Propose
from raftq.log.host.tuning import Tuning
from raftq.log.host.view import ReplicaView
from raftq.log.machine import PartitionRetention, Retaining, RetentionBound, TruncationBound
from raftq.log.storage.batch_index import BatchRun
from raftq.log.storage.group_log import GroupLog
from raftq.log.storage.kept.kept_format import PlacementKey
from raftq.log.storage.kept.splitting import LiveOffsets, ScanWidth, SplitPolicy, estimated_saving, policy_of

_COPY_COST: Final = 3
"""Copying one byte is worthwhile if it frees more than this many."""
_STEP_RANGES: Final = 50
"""A step of weighing ends after this many settled ranges."""
_CHUNK_RANGES: Final = 2
"""Looking at a chunk of messages counts as this many ranges, even if it has none."""
_BATCHES_PER_RANGE: Final = 500
"""Adding up the sizes of this many batches counts as one range."""

BOUNDS_PER_COMMAND: Final = 500

_log = logger("raftq.host")

Purpose = Literal["release", "expire", "expire by size", "expire by stored size"]
"""What a command is for, as the log message spells it: "release" is a truncation."""

_PARTITIONS_PER_STEP: Final = 200


class TruncationGain(NamedTuple):
    """What truncating one part of the log would achieve. A part begins where the previous one ends."""

    last: Index
    """The part's last entry."""
    gain: int
    """The bytes that are freed, less the cost of the copies. It can be negative."""
    rows: int
    """Index rows for rule 2 of `choose_passing_point`: unsettled batches, and entries that no audit can use."""


def worthwhile_bytes(tuning: Tuning) -> int:
    return tuning.sizes.segment_bytes_max // 8


def choose_passing_point(weights: Sequence[TruncationGain], tuning: Tuning, *, has_room: bool) -> Index:
    """Return the last entry to truncate, or 0.

    On a disk that is short of space only rule 1 applies, because the others may copy more than they free.

    One old dead letter would otherwise keep every later entry on disk and in memory. But each replica has to
    copy such messages to files beside the log (its *kept files*), so passing them is not always worthwhile.
    The leader calls `weigh_passing`, which measures the log in parts of at most one file, and
    `choose_passing_point`, which takes the furthest of three points (decision 0033):

    1. The point at which the freed bytes exceed the cost of the copies by most, if by `worthwhile_bytes`.
    2. The first point that leaves at most `tuning.live_batches` index rows, which bounds a node's memory.
    3. The last point that leaves `tuning.log_entries` entries, which bounds the time of a restart.

    A batch is dead if it is settled and older than its queue retains messages for audits. All
    others are copied, but of a mostly dead one only the live messages are (`log/storage/kept/splitting.py`).
    """
    through = Index(0)
    gain = 0
    gain_to_beat = worthwhile_bytes(tuning) - 1
    rows_left = sum(part.rows for part in weights)
    for part in weights:
        gain += part.gain
        has_too_many_rows = rows_left > tuning.live_batches
        is_too_far_back = weights[-1].last - part.last >= tuning.log_entries
        if gain > gain_to_beat or (has_room and (has_too_many_rows or is_too_far_back)):
            through = part.last
            gain_to_beat = max(gain_to_beat, gain)
        rows_left -= part.rows
    return through


def weigh_passing(
    log: GroupLog, machine: Retaining, history: AuditHistory, *, after: Index, old_for_all: Index, old_for_some: Index
) -> Generator[int, None, list[TruncationGain]]:
    """Weigh the entries from `after` to the last that this replica's snapshots let it delete, in steps.

    The entries up to `old_for_all` are beyond the audit retention of every partition, and those up
    to `old_for_some` are beyond that of at least one.
    """
    bound = log.compaction.bound
    # No audit can replay the log across entries that have lost their bodies, however young they are.
    unreplayable_through = log.extent.gone_through
    old_for_all = max(old_for_all, unreplayable_through)
    old_for_some = max(old_for_some, unreplayable_through)
    weights: list[TruncationGain] = []
    step_ranges = 0
    parts = log.compaction.parts(after, bound, cuts=(old_for_all, old_for_some))
    for first, last, part_bytes, runs in parts:
        batch_bytes = 0
        dead_bytes = 0
        rows = 0
        for run in runs:
            key = PlacementKey(run.queue, run.partition, run.arrival)
            policy = policy_of(log.kept, key)
            width = ScanWidth()
            stop = Offset(0)
            while chunk := run.chunk_from(stop, width.messages):
                start, stop = chunk
                batch_bytes += run.bytes_within(start, stop)
                live = history.live(key, start, stop)
                if live:
                    settled = machine.settled(run.queue, run.partition, start, stop)
                else:
                    settled = [(start, stop)]
                dead = complement(live, start, stop)
                unsettled = complement(settled, start, stop)
                dead_bytes += sum([run.bytes_within(low, high) for low, high in dead])
                if dead:
                    dead_bytes += _saved_by_splitting(run, LiveOffsets(live), policy)
                rows += sum([_batches_in(run, low, high) for low, high in unsettled])
                width.adapt(len(settled))
                step_ranges += _CHUNK_RANGES + len(settled)
                step_ranges += _batches_in(run, start, stop) // _BATCHES_PER_RANGE
                if step_ranges >= _STEP_RANGES:
                    step_ranges = 0
                    yield 1
        gain = dead_bytes - _COPY_COST * (batch_bytes - dead_bytes)
        if last <= old_for_all:
            # The other commands, such as deliveries and acks, are of no use to any audit either.
            gain += part_bytes - batch_bytes
            rows += last - first + 1
        if last > old_for_some:
            gain = 0  # Every audit still wants these entries, so rule 1 of `choose_passing_point` does not take them.
        weights.append(TruncationGain(last=last, gain=gain, rows=rows))
        yield 1
    return weights


def _saved_by_splitting(run: BatchRun, live: LiveOffsets, policy: SplitPolicy) -> int:
    """Estimate the dead bytes that a copy would leave out of the run's partly live batches."""
    return sum(
        estimated_saving(run.lengths[batch.row], count=run.counts[batch.row], live_count=batch.live_count)
        for batch in live.partly_live(run.bases, run.counts)
        if policy.allows(is_first_live=batch.is_first_live)
    )


def _batches_in(run: BatchRun, start: int, stop: int) -> int:
    """Count the batches whose first offset is in [start, stop)."""
    return bisect_left(run.bases, stop) - bisect_left(run.bases, start)


class PlannedCommand(NamedTuple):
    """The contents of one truncation command."""

    last: Index
    """The truncation point after this command."""
    bounds: tuple[TruncationBound, ...]


class _DueBound(NamedTuple):
    """A bound that rule 1 of `TruncationPlan` ties to an entry. The heap orders them by that entry."""

    first_entry: Index
    bound: TruncationBound


class TruncationPlan:
    """The commands that truncate the entries in (after, through].

    A truncation command moves the truncation point to a later entry, and names partitions with their new
    bounds, the lowest offsets that they keep. Applying it takes time for each partition, and a group
    can have thousands. So a command covers only a part of the way. It names up to `BOUNDS_PER_COMMAND`
    partitions that have a batch in its entries, and as many again that have none.

    Rules:

    1. Each partition is named once, with its bound for the whole truncation, and no later than by the
       command that reaches its first stored batch. So the log never loses a batch before the state
       machine has checked it, even if the later commands fail.
    2. Each command advances by at least one entry, because an ordinary truncation is refused otherwise.
       Only a plan that has no entries at all, and just drops batches stored beside the log, stays in place.
    3. The limit gives way to these rules. A command names all the partitions whose first batch it
       reaches, and the last command names all that are left.
    """

    def __init__(self, after: Index, through: Index) -> None:
        self.after = after
        self.through = through
        self._due: list[_DueBound] = []
        """A heap of the partitions that have a batch in these entries."""
        self._anytime: list[TruncationBound] = []
        """The bounds of the partitions that have none, which any command may carry."""

    def add(self, bound: TruncationBound, first_entry: Index | None) -> None:
        """Add a partition's bound. `first_entry` holds its first batch above `after`, if there is one."""
        if first_entry is None or first_entry > self.through:
            self._anytime.append(bound)
        else:
            heappush(self._due, _DueBound(first_entry, bound))

    def commands(self) -> Iterator[PlannedCommand]:
        """Yield the commands in the order in which they must be applied. This uses the plan up."""
        due = self._due
        anytime = self._anytime
        last = self.after
        if last == self.through:
            for start in range(0, len(anytime), BOUNDS_PER_COMMAND):
                yield PlannedCommand(last, tuple(anytime[start : start + BOUNDS_PER_COMMAND]))
        while last < self.through:
            last = Index(last + 1)  # Rule 2.
            bounds: list[TruncationBound] = []
            # A command advances by more than one entry only if it can carry all remaining anytime
            # bounds. Otherwise the entries could run out, and leave too many for the last command.
            if len(anytime) <= BOUNDS_PER_COMMAND:
                while due and len(bounds) < BOUNDS_PER_COMMAND:
                    earliest = heappop(due)
                    last = max(last, earliest.first_entry)
                    bounds.append(earliest.bound)
                if not due:
                    last = self.through
            while due and due[0].first_entry <= last:  # Rule 1.
                bounds.append(heappop(due).bound)
            count = len(anytime) if last == self.through else BOUNDS_PER_COMMAND
            bounds += anytime[:count]
            del anytime[:count]
            yield PlannedCommand(last, tuple(bounds))


class RetentionProposer:
    """Proposes one replica's truncation and expiry commands, and tracks those in flight by their purpose."""

    def __init__(self, group: ReplicaView, propose: Propose) -> None:
        self._group = group
        self._propose = propose
        self._in_flight: set[Purpose] = set()

    def is_in_flight(self, what: Purpose) -> bool:
        return what in self._in_flight

    def propose(self, command: bytes, what: Purpose) -> None:
        self._in_flight.add(what)

        def done(reply: object, _position: object) -> None:
            self._in_flight.discard(what)
            if isinstance(reply, Exception):
                _log.info(f"{what} refused", group=self._group.group, reason=str(reply))

        self._propose(command, done)

    def propose_and_wait(self, command: bytes, what: Purpose) -> Iterator[int]:
        """Yield empty steps of a compaction pass until the command is applied or refused.

        The wait ends early if the log cannot write. The command may then be waiting for the very
        space that the rest of the pass would free.
        """
        self.propose(command, what)
        while what in self._in_flight and not self._group.log.shortage:
            yield 0


class _LastScan(NamedTuple):
    """When the log was last scanned for what a passing truncation would gain."""

    time: Micros
    bytes_written: int


def truncation_point(machine: Retaining) -> Index:
    index, _chain = machine.released
    return index


class Truncator:
    """Proposes the truncations of one group, while this replica leads it."""

    def __init__(
        self,
        group: ReplicaView,
        machine: Retaining,
        tuning: Tuning,
        proposer: RetentionProposer,
    ) -> None:
        self._group = group
        self._machine = machine
        self._tuning = tuning
        self._proposer = proposer
        self._last_weighing: _LastScan | None = None

    def propose(
        self,
        partitions: Iterable[PartitionRetention],
        history: AuditHistory,
        now: Micros,
        *,
        unneeded_through: Index,
        compaction_bound: Index,
        audit_limits: set[Index],
        at_least: Index,
    ) -> Iterator[int]:
        """Propose the furthest worthwhile truncation, in steps.

        An ordinary truncation can reach `unneeded_through`. A passing one can reach `compaction_bound`,
        the last entry that this replica's snapshots let it delete, where `weigh_passing` stops.
        A partition's audit limit is the last entry that is beyond its audit retention. `audit_limits`
        has the distinct ones, and is empty only if the group has no partition.
        Erasure needs the log truncated through `at_least`, whether that is worthwhile or not.
        """
        passing_point = Index(0)
        if unneeded_through < compaction_bound:  # Otherwise passing could get no further.
            passing_point = yield from self._passing_point(unneeded_through, audit_limits, history, now)
        passing_point = max(passing_point, at_least)
        is_passing = passing_point > unneeded_through or self._machine.passing is not None
        through = max(passing_point, unneeded_through)
        if is_passing:  # Rule 3.
            through = min(through, max(self._intact_through(), truncation_point(self._machine)))
        yield from self._propose_through(through, partitions, history, is_passing=is_passing)

    def _intact_through(self) -> Index:
        """The last entry that a majority of the voters has, with every message that is needed before it."""
        raft = self._group.raft
        intact = {
            follower.replica: follower.match
            for follower in raft.progress.values()
            # One that is down may not know that its entries are committed, and would not serve them.
            if raft.is_responding(follower) and not (follower.damaged or follower.amnesiac)
        }
        intact[self._group.replica] = raft.durable_index
        return Index(raft.membership.committed(intact))

    def _passing_point(
        self, after: Index, audit_limits: set[Index], history: AuditHistory, now: Micros
    ) -> Generator[int, None, Index]:
        """Return how far to truncate past needed messages, or 0."""
        machine = self._machine
        log = self._group.log
        if not audit_limits:
            return Index(0)
        if not self._is_weighing_due(now):
            return Index(0)
        self._last_weighing = _LastScan(time=now, bytes_written=log.bytes_written)
        # Up to the lowest limit no partition's audit wants an entry, and after the highest all do.
        weights = yield from weigh_passing(
            log, machine, history, after=after, old_for_all=min(audit_limits), old_for_some=max(audit_limits)
        )
        return choose_passing_point(weights, self._tuning, has_room=not log.is_pressed)

    def _is_weighing_due(self, now: Micros) -> bool:
        """Whether to call `weigh_passing` again. It visits every batch, so it waits for much to change."""
        log = self._group.log
        last = self._last_weighing
        if last is None or log.is_pressed:  # A disk that is short of space cannot wait.
            return True
        new_bytes = log.bytes_written - last.bytes_written
        has_grown = new_bytes >= worthwhile_bytes(self._tuning) / 2
        return has_grown or now - last.time >= self._tuning.retention_us

    def _propose_through(
        self, through: Index, partitions: Iterable[PartitionRetention], history: AuditHistory, *, is_passing: bool
    ) -> Iterator[int]:
        machine = self._machine
        group = self._group
        log = group.log
        term = group.raft.term
        expected_point = truncation_point(machine)
        after = max(log.compaction.base.index, expected_point)
        # A passing truncation is useful even without new entries: it drops dead batches of kept files.
        if through < after or (through == after and not is_passing):
            return
        plan = TruncationPlan(after, through)
        for visited, needs in enumerate(partitions, 1):
            self._plan_partition(plan, needs, history, is_passing=is_passing)
            if visited % _PARTITIONS_PER_STEP == 0:
                yield 0
                if log.holes:  # Rule 2.
                    return
        for last, bounds in plan.commands():
            # A command relies on those before it to have named their partitions. So the plan is invalid
            # if one was refused, or if another leader may have truncated meanwhile.
            still_leads = group.leading and group.raft.term == term
            if not still_leads or truncation_point(machine) != expected_point or log.holes:
                return
            chain = log.chain(last)
            if chain is None:
                return  # The command must carry this entry's hash, from which the log then continues.
            if is_passing:
                command = machine.release_past_command(last, chain, bounds)
            else:
                ordinary = [RetentionBound(bound.queue, bound.partition, bound.offset) for bound in bounds]
                command = machine.release_command(last, chain, tuple(ordinary))
            yield from self._proposer.propose_and_wait(command, "release")
            expected_point = last

    def _plan_partition(
        self, plan: TruncationPlan, needs: PartitionRetention, history: AuditHistory, *, is_passing: bool
    ) -> None:
        """Add a partition's new bounds to the plan. Most idle partitions have none, and cost no command.

        `needs` has what the state machine requires of the partition, and its present bounds.
        """
        extent = self._group.log.extent
        first_remaining = extent.first_offset_after(needs.queue, needs.partition, plan.through)
        # A message is gone only if no consumer needs it and its batch leaves the log.
        gone_below = needs.needed_from
        if first_remaining is not None:
            gone_below = min(gone_below, first_remaining)
        passed = needs.passed
        if is_passing:
            passed = needs.end if first_remaining is None else first_remaining
            # These entries may be within the audit retention, which begins at the offset `history.start`.
            # Settled bodies from there on have to stay too.
            gone_below = min(gone_below, passed, history.start(needs))
            # The partition may be named just for `passed`, and its other bound must not move back then.
            gone_below = max(gone_below, needs.released)
        drops_messages = gone_below > needs.released
        has_new_entries = plan.through > plan.after
        # Naming a partition that has no batch left in the log lets the state machine stop listing it
        # for every compaction pass.
        is_empty_and_unchanged = first_remaining is None and gone_below == needs.released
        passes_messages = passed > needs.passed
        is_named = drops_messages or (has_new_entries and (is_empty_and_unchanged or passes_messages))
        if not is_named:
            return
        first_stored = extent.first_offset_after(needs.queue, needs.partition, plan.after)
        first_entry = None
        if first_stored is not None:
            first_entry = extent.index_of(needs.queue, needs.partition, first_stored)
        bound = TruncationBound(
            queue=needs.queue,
            partition=needs.partition,
            offset=gone_below,
            passed=passed,
            arrival=needs.arrival,
            audit_from=history.start(needs) if is_passing else None,
        )
        plan.add(bound, first_entry)
