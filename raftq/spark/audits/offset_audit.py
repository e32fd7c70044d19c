"""Runs the audit `offsets`: each partition's offsets have no gap, from the first to the last acknowledged one.

On each replica, every batch must start where the previous one ended. A compacted batch still records its
offsets. A missing tail leaves no gap, so the last offsets are compared with the producers'
ledgers.

A jump (`base/jumps.py`) is no gap. The batch after it must start at the floor that a command in the log has named.

The first offset depends on how the log starts:

- A complete log starts at 0, or at a multiple of `GENERATION_OFFSETS` if an operator restarted a lost group empty.
  A partition that began with a jump starts at its floor.
- A truncated log starts, in each partition, at the lowest offset that the truncation (RELEASE) keeps. It may
  start lower, if the replica has not yet compacted all that it may, or if the truncation passed over messages
  that are still needed. Those are copied to kept files, which have gaps by design; `integrity` checks them.
- A log that started from another replica's snapshot may start anywhere.

A partition that moves away and back stores its offsets again, so each of its placements in a Raft group
(numbered by `arrival`) is checked by itself. A move does not import compacted batches, so there may be gaps; the
audit `moves` checks that nobody needed them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from raftq.base.ids import GENERATION_OFFSETS, METADATA_GROUP, Offset, PartitionNumber, QueueId
from raftq.base.jumps import FIRST_FLOOR, NO_JUMPS, stop_after
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.core import Configure
from raftq.broker.queue.commands.decoding import decode
from raftq.broker.queue.commands.move_commands import UNFENCE, read_move
from raftq.broker.queue.commands.recovery_commands import JumpGroup, RestartPartition
from raftq.errors import Corrupted
from raftq.log.raft.entry import COMMANDS, Entry, commands
from raftq.past.partition_routes import EVERYTHING, state_of
from raftq.past.replica_directory import start_of
from raftq.spark.audit_report import Finding
from raftq.spark.audits.compaction_history import CompactionBound, Partitions
from raftq.spark.audits.tally import FindingTally, violation
from raftq.spark.logs.node_spans import ReplayStart
from raftq.spark.logs.read_plan import PlannedReplica
from raftq.spark.task_runner import TaskRunner

NAME: Final = "offsets"


class OffsetSeries(NamedTuple):
    """The batches of one placement of a partition: either the imported ones, or those published here."""

    queue: int
    partition: int
    arrival: int
    is_imported: bool


class BatchSpan(NamedTuple):
    """Successive batches of a series. The first is in entry `first_index` and begins at offset `start`."""

    first_index: int
    start: int
    stop: int
    """The offset after the last batch."""
    last_index: int


class LoggedFloor(NamedTuple):
    """An entry that made all partitions of its group jump to a floor, or that opened one partition there."""

    entry: int
    floor: int
    partition: tuple[int, int] | None = None


Spans = dict[OffsetSeries, BatchSpan]
Ends = dict[tuple[int, int], int]
"""By queue and partition, the offset after the highest."""


def floors_in(entry: Entry) -> Iterator[LoggedFloor]:
    """The floors that an entry of a queue group names. Raises: RaftqError."""
    for header, _body in commands(entry) if entry.kind == COMMANDS else ():
        if header and header[0] == layout.MOVE:
            step = read_move(bytes(header))
            if step.action == UNFENCE and step.floor:
                yield LoggedFloor(entry.index, step.floor, step.key)
        elif header and header[0] in {layout.JUMP, layout.OPEN_AT_FLOOR}:
            command = decode(bytes(header))
            if isinstance(command, JumpGroup):
                yield LoggedFloor(entry.index, command.floor)
                continue
            opening = command.partition if isinstance(command, RestartPartition) else command
            assert isinstance(opening, Configure)
            yield LoggedFloor(entry.index, opening.floor, (opening.queue, opening.partition))


def _after_jumps(end: int, floors: Iterable[int], found: int) -> int:
    """The highest offset up to `found` at which a partition that ended at `end` can go on after these floors."""
    candidates = [end]
    for floor, _repeats in groupby(floors):
        end = stop_after(end, floor)
        # A partition that was out of service meanwhile only goes up to the floor.
        candidates += (end, floor)
    return max((each for each in candidates if each <= found), default=candidates[0])


def extend(
    group: int,
    spans: Spans,
    series: OffsetSeries,
    span: BatchSpan,
    tally: FindingTally,
    *,
    floors: Sequence[LoggedFloor],
) -> None:
    """Append a batch, or the span of a later interval, and report it if it does not follow."""
    earlier = spans.get(series)
    if earlier is None:
        spans[series] = span
        return
    expected = earlier.stop
    if span.start > expected:
        own = (None, (series.queue, series.partition))
        between = (
            each.floor
            for each in floors
            if each.partition in own and earlier.last_index <= each.entry <= span.first_index
        )
        expected = max(expected, _after_jumps(expected, between, span.start))
    goes_back = span.start < expected
    leaves_gap = span.start > expected
    if goes_back or (leaves_gap and not series.is_imported):
        tally.add(_unexpected_start(group, series, span, expected=expected))
    spans[series] = BatchSpan(earlier.first_index, earlier.start, span.stop, span.last_index)


def _unexpected_start(group: int, series: OffsetSeries, span: BatchSpan, expected: int) -> Finding:
    if span.start > expected:
        detail = f"offsets {expected} to {span.start - 1} are missing"
    else:
        detail = f"entry {span.first_index} gives offset {span.start} again; {expected} was next"
    return violation(NAME, group, series.queue, series.partition, span.start, detail)


def check_starts(
    group: int,
    spans: Spans,
    base: int,
    bounds: Iterable[CompactionBound] = (),
    *,
    floors: Sequence[LoggedFloor],
    is_passing: bool = False,
) -> Iterator[Finding]:
    """Check the first offsets of a log that starts after entry `base`.

    `is_passing` says that the group's truncations may pass messages that are still needed.
    """
    own_bounds = {
        (bound.queue, bound.partition): bound
        for bound in bounds
        if bound.group == group and bound.released < EVERYTHING
    }
    for series, span in spans.items():
        if series.is_imported:
            continue
        bound = own_bounds.get((series.queue, series.partition))
        if not base and not series.arrival:
            expected = _first_offset(series, span, floors)
            may_start_lower = False
        elif bound is not None and 0 < base <= bound.released_index:
            expected = bound.released
            if span.start > expected:
                expected = bound.jumps.skip(expected)
            may_start_lower = base < bound.released_index or is_passing
        else:
            continue
        if span.start > expected or (span.start < expected and not may_start_lower):
            yield _unexpected_start(group, series, span, expected)


def _first_offset(series: OffsetSeries, span: BatchSpan, floors: Sequence[LoggedFloor]) -> int:
    """Where a series must start in a complete log."""
    if span.start < FIRST_FLOOR:
        return span.start - span.start % GENERATION_OFFSETS
    own = (None, (series.queue, series.partition))
    earlier = (each.floor for each in floors if each.partition in own and each.entry <= span.first_index)
    return _after_jumps(0, earlier, span.start)


def raise_ends(ends: Ends, others: Iterable[tuple[tuple[int, int], int]]) -> None:
    for partition, end in others:
        ends[partition] = max(end, ends.get(partition, 0))


def check_ends(
    stored: Ends, acknowledged: Mapping[tuple[int, int], int], bounds: Iterable[CompactionBound]
) -> Iterator[Finding]:
    """Report each partition whose stored offsets end before its acknowledged ones."""
    ends = dict(stored)
    # A partition that was truncated completely has no batch in the log.
    raise_ends(ends, (((bound.queue, bound.partition), bound.released) for bound in bounds))
    for (queue, partition), acknowledged_end in sorted(acknowledged.items()):
        end = ends.get((queue, partition), 0)
        if acknowledged_end > end:
            detail = f"acknowledged up to offset {acknowledged_end - 1}, but the log ends before {end}"
            yield violation(NAME, None, queue, partition, end, detail)


class UnreadEntries(NamedTuple):
    """What a replica's log had before the snapshot.

    The offsets after that snapshot must go on from its own. A ledger's row is older than the audited time only if both
    its index and its offsets precede the snapshot, so that a lost message cannot pass for an old one by its index.
    """

    spans: Spans
    """An empty span at the end of each partition that was in service."""
    bounds: list[CompactionBound]
    """As if the log had been truncated at the snapshot."""
    findings: Sequence[Finding] = ()


def read_unread(
    planned: Sequence[PlannedReplica], partitions: Partitions, tasks: TaskRunner
) -> dict[tuple[int, str], UnreadEntries]:
    """By group and node, for the replicas that were narrowed. `partitions` are those that the ledgers name."""
    members = [member for member in planned if member.is_narrowed and member.group != METADATA_GROUP]
    results = tasks.run([partial(_read_snapshot, member, partitions) for member in members])
    return {(member.group, member.node): unread for member, unread in zip(members, results, strict=True)}


def _read_snapshot(member: PlannedReplica, partitions: Partitions) -> UnreadEntries:
    index = member.replica.base.index
    try:
        machine = ReplayStart(member, start_of(member.replica.base)).load().machine
    except Corrupted as error:
        detail = f"the snapshot at entry {index} cannot be loaded: {error}"
        return UnreadEntries({}, [], [Finding.about("integrity", member.node, member.group, detail)])
    unread = UnreadEntries({}, [])
    hosted = {(queue, number) for queue, number, _ in machine.partitions()}
    for queue_id, number in sorted({*hosted, *machine.transits, *partitions}):
        queue, partition = QueueId(queue_id), PartitionNumber(number)
        state = state_of(machine, queue, partition)
        is_moving_or_gone = machine.transit(queue, partition) is not None
        if state is not None:
            end, jumps = state.next_offset, state.jumps
            if not is_moving_or_gone:
                series = OffsetSeries(queue, partition, state.arrival, is_imported=False)
                unread.spans[series] = BatchSpan(first_index=index, start=end, stop=end, last_index=index)
        elif is_moving_or_gone or machine.is_settled(queue, partition, Offset(0), EVERYTHING):  # Or deleted.
            end, jumps = EVERYTHING, NO_JUMPS
        else:
            continue
        unread.bounds.append(CompactionBound(member.group, queue, partition, index, end, jumps))
    return unread
