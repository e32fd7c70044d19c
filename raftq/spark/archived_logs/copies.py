"""Chooses which copy of a batch to read from a log archive, so that each message is read once.

When a partition moves, its new Raft group imports the batches, so they are in two logs. This module finds the
copies without reading all of the archive's intervals.

As in `logs.copies`, an original is always read. An imported batch is read only if its import was completed (by
the step ACTIVATE), and the archive has no earlier copy: the original is in another cluster, was pruned, or lies
in a gap.

Deciding that takes the offsets of all originals, and the moves' commands. Most intervals only continue
the offsets that a partition has published so far, which their index of offsets shows. So only the others are
read: those around a move, those of an open import, and the first one of each partition.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.archive.format import OffsetRange
from raftq.base.limits import SECOND
from raftq.broker.queue.commands.move import ABORT, ACTIVATE, FOLLOW
from raftq.broker.queue.state.partition import Partition
from raftq.client.reading.absent import NOTHING_ABSENT, AbsentOffsets, OffsetSet
from raftq.errors import Corrupted, RaftqError
from raftq.past.moves import steps_in
from raftq.spark.archived_logs.parts import IntervalPart, with_indexed_offsets
from raftq.spark.archived_logs.selection import ArchivedLogs
from raftq.spark.logs.absent import absent_from
from raftq.spark.logs.copies import CopyChoice, CopySeries, GroupCopies, choose, note
from raftq.spark.logs.rows import entry_publishes
from raftq.spark.logs.skipped import AbsentInLogs, of_jumps
from raftq.spark.logs.source import BatchCopies
from raftq.spark.time_span import TimeSpan

_CLOCK_SKEW_US: Final = 60 * SECOND
"""Allowed between the metadata group, which dates a move, and the groups that take part in it."""

_PartitionId = tuple[int, int]
"""A queue's id and a partition's number, as `logs.copies` has them."""


def imports_in(part: IntervalPart, copies: BatchCopies) -> CopyChoice:
    """The choice for the batches of one part. It is empty unless some imported ones may be chosen."""
    passed_over = {
        series: copies.choice.passed_over[series]
        for log in copies.groups
        if log.group == part.group
        for series, stored in log.series.items()
        if series.is_imported and copies.choice.offsets.get(series) and _overlaps(part, stored.indexes)
    }
    return CopyChoice(offsets={}, passed_over=passed_over)


def _overlaps(part: IntervalPart, indexes: range) -> bool:
    return indexes.start <= part.last and part.start.index + 1 < indexes.stop


def find_archived_copies(
    logs: ArchivedLogs, groups: Collection[int], queues: Collection[int] | None, span: TimeSpan
) -> BatchCopies:
    """Choose among the copies in these groups. Damage is left for the read that follows to report."""
    # A copy is made after its publish, so nothing before the span can hold a message of the span.
    earliest = 0 if span.since is None else span.since - _CLOCK_SKEW_US
    move_times: dict[_PartitionId, list[int]] = {}
    involved: set[int] = set()
    for queue, moves in logs.catalog.moves.items():
        for move in moves:
            if move.decided_at >= earliest and (queues is None or queue in queues):
                move_times.setdefault((queue, move.partition), []).append(move.decided_at)
                involved.update((move.source, move.target))
    found = []
    for group in sorted(involved.intersection(groups)):
        collector = _CopyCollector(group, move_times)
        parts = [part for part in logs.parts.get(group, ()) if part.interval.end.log_time >= earliest]
        for part, ranges in with_indexed_offsets(parts):
            collector.add(part, ranges)
        found.append(collector.copies)
    choice = choose(found)
    # An index gives only the ends of a range. Such an estimate must never displace an original.
    of_imports = {key: offsets for key, offsets in choice.passed_over.items() if key.is_imported}
    choice = choice._replace(passed_over=of_imports)
    absent: AbsentInLogs = {}
    for partition in _arrivals(logs, found, choice):
        key = partition.queue, partition.number
        absent[key] = _absent_on_arrival(partition, choice) | absent.get(key, NOTHING_ABSENT)
    return BatchCopies(found, choice, absent)


class _LastPublish(NamedTuple):
    """A partition's newest batch in a group so far, which is an original."""

    series: CopySeries
    """The batches from this one of the partition's times in the group."""
    stop: int
    since: int
    """The start of its interval."""


class _CopyCollector:
    """Collects the copies in one group's parts, which are added in log order."""

    def __init__(self, group: int, move_times: Mapping[_PartitionId, Sequence[int]]) -> None:
        self.copies = GroupCopies(group, series={}, steps=[], moved=frozenset(move_times))
        self._move_times = move_times
        self._last_publishes: dict[_PartitionId, _LastPublish] = {}
        self._importing: set[_PartitionId] = set()
        """The partitions whose import has not ended. The step that ends it is in no index."""

    def add(self, part: IntervalPart, ranges: Sequence[OffsetRange] | None) -> None:
        # The index of an interval that a restore or forced recovery has cut short includes lost batches.
        is_cut = part.last < part.interval.end.index
        if ranges is None or is_cut or self._importing:
            self._read(part)
            return
        moved = [stored for stored in ranges if self.copies.covers(stored.queue, stored.partition)]
        if not all(self._continues_publishing(part, stored) for stored in moved):
            self._read(part)
            return
        for stored in moved:
            series = self._last_publishes[stored.queue, stored.partition].series
            originals = self.copies.series[series]
            originals.whole.include(stored.start, stored.stop)
            originals.indexes = range(originals.indexes.start, part.last + 1)
            last = _LastPublish(series, stop=stored.stop, since=part.interval.since)
            self._last_publishes[stored.queue, stored.partition] = last

    def _continues_publishing(self, part: IntervalPart, stored: OffsetRange) -> bool:
        last = self._last_publishes.get((stored.queue, stored.partition))
        if last is None or last.stop != stored.start:
            return False
        # If the partition has left and returned, its import can begin at the same offset.
        meanwhile = TimeSpan(since=last.since - _CLOCK_SKEW_US, until=part.interval.end.log_time + _CLOCK_SKEW_US)
        return not any(map(meanwhile.includes, self._move_times[stored.queue, stored.partition]))

    def _read(self, part: IntervalPart) -> None:
        copies = self.copies
        with suppress(Corrupted):
            for entry in part.entries():
                with suppress(RaftqError):
                    batches = entry_publishes(entry)
                    earlier_steps = len(copies.steps)
                    note(copies, entry.index, entry, batches)
                    for stamp, _data, _is_compacted in batches:
                        if copies.covers(stamp.queue, stamp.partition):
                            stop = stamp.base_offset + stamp.count
                            self._note_batch(CopySeries.of(copies.group, stamp), stop, part)
                    self._note_steps(earlier_steps)

    def _note_batch(self, series: CopySeries, stop: int, part: IntervalPart) -> None:
        partition = (series.queue, series.partition)
        if series.is_imported:
            self._importing.add(partition)
            self._last_publishes.pop(partition, None)
        else:
            self._importing.discard(partition)
            self._last_publishes[partition] = _LastPublish(series, stop, part.interval.since)

    def _note_steps(self, first: int) -> None:
        """Keep only those new steps that decide the choice. A standby queue has others every few seconds."""
        steps = self.copies.steps
        steps[first:] = [step for step in steps[first:] if step.command.action in {ACTIVATE, ABORT, FOLLOW}]
        for step in steps[first:]:
            if step.command.action != FOLLOW:  # FOLLOW begins a standby queue's import.
                self._importing.discard((step.command.queue, step.command.partition))


def _arrivals(logs: ArchivedLogs, groups: Sequence[GroupCopies], choice: CopyChoice) -> Iterator[Partition]:
    """The states in which the partitions with chosen imports arrived. Each is valid until the next.

    Only a standby's promotion skips offsets, before the partition is in service, so these states have them all.
    """
    for log in groups:
        chosen = (key for key in log.series if key.is_imported and choice.offsets.get(key))
        imported = {(series.queue, series.partition) for series in chosen}
        activations = [
            step.index
            for step in log.steps
            if step.command.action == ACTIVATE and (step.command.queue, step.command.partition) in imported
        ]
        for part in logs.parts.get(log.group, ()):
            if any(part.start.index < index <= part.last for index in activations):
                with suppress(Corrupted):
                    yield from _arrivals_in(part)


def _arrivals_in(part: IntervalPart) -> Iterator[Partition]:
    replay = part.begin_replay()
    for entry in part.entries():
        replay.apply(entry)
        for step in steps_in(entry):
            queue = step.command.queue
            number = step.command.partition
            partition = replay.machine.partition_state(queue, number)
            if step.command.action == ACTIVATE and partition is not None:
                yield partition


def _absent_on_arrival(partition: Partition, choice: CopyChoice) -> AbsentOffsets:
    """What had no message when the partition was imported, except removed offsets that the archive has."""
    absent = absent_from(partition)
    unarchived = absent.removed.ranges
    for series, offsets in choice.offsets.items():
        if series.queue == partition.queue and series.partition == partition.number:
            unarchived = [part for each in unarchived for part in offsets.missing(*each)]
    return AbsentOffsets(absent.skipped, OffsetSet(unarchived)) | of_jumps(absent.jumps)
