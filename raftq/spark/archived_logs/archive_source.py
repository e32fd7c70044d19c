"""The `LogSource` of a log archive. Each task reads one interval, less any entries that the cluster has lost.

A task carries the names of its interval's files. Of the entries, it carries only the newest few, which a running
archiver has not stored as files yet.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Final, NamedTuple

from raftq.archive.record_format import OffsetRange
from raftq.base.limits import SECOND
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.move_commands import ABORT, ACTIVATE, FOLLOW
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.client.reading.absent_offsets import NOTHING_ABSENT, AbsentOffsets, OffsetSet
from raftq.errors import Corrupted, RaftqError
from raftq.log.raft.entry import commands
from raftq.past.partition_routes import steps_in
from raftq.spark.archived_logs.interval_parts import IntervalPart, PartKey, with_indexed_offsets
from raftq.spark.archived_logs.part_replay import replays_of
from raftq.spark.archived_logs.part_selection import ArchivedLogs, names_for_tasks, with_batches_of
from raftq.spark.logs.absent_offsets import AbsentInLogs, absent_from, jumps_in, of_jumps
from raftq.spark.logs.batch_copies import CopyChoice, CopySeries, GroupCopies, choose, note
from raftq.spark.logs.event_scan import EventScan
from raftq.spark.logs.log_rows import entry_publishes
from raftq.spark.logs.log_source import BatchCopies, BatchPortion, TableTask
from raftq.spark.logs.read_plan import ArchivedChunk
from raftq.spark.time_span import TimeSpan

_CLOCK_SKEW_US: Final = 60 * SECOND
"""Allowed between the metadata group, which dates a move, and the groups that take part in it."""

_PartitionId = tuple[int, int]
"""A queue's id and a partition's number, as `logs.batch_copies` has them."""

_DROP: Final = bytes([layout.DROP])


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
    """Choose among the copies in these groups. Damage is left for the read that follows to report.

    When a partition moves, its new Raft group imports the batches, so they are in two logs. This module finds the
    copies without reading all of the archive's intervals.

    As in `logs.batch_copies`, an original is always read. An imported batch is read only if its import was completed
    (by the step ACTIVATE), and the archive has no earlier copy: the original is in another cluster, was pruned, or lies
    in a gap.

    Deciding that takes the offsets of all originals, and the moves' commands. Most intervals only continue
    the offsets that a partition has published so far, which their index of offsets shows. So only the others are
    read: those around a move, those of an open import, and the first one of each partition.
    """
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


class ArchiveSource:
    """What an archive has of some queues in a span of time, and the `gaps` in that. None selects all."""

    def __init__(
        self,
        logs: ArchivedLogs,
        queues: frozenset[int] | None,
        span: TimeSpan,
        *,
        groups: Collection[int] | None = None,
        partitions: Collection[int] | None = None,
    ) -> None:
        self.logs = logs
        self.catalog = logs.catalog
        self.queues = queues
        self._span = span
        self._partitions = partitions
        self._selected, self.gaps = logs.select(queues, span, groups)

    @cached_property
    def copies(self) -> BatchCopies:
        return find_archived_copies(self.logs, self._selected.keys(), self.queues, self._span)

    @cached_property
    def parts_with_batches(self) -> dict[int, list[IntervalPart]]:
        """By group, the parts that may have selected batches.

        A copy has the time of its original, so a part after the span can hold messages of the span.
        """
        by_group = {}
        for group, selected in self._selected.items():
            keys = {part.key for part in selected}
            parts = [
                part
                for part in self.logs.parts.get(group, ())
                if part.key in keys or imports_in(part, self.copies).passed_over
            ]
            by_group[group] = with_batches_of(parts, self.queues, self._partitions)
        return by_group

    def jumps(self, queues: Collection[int]) -> AbsentInLogs:
        """The jumps of these queues, as of the archive's end or of their last batches before a deletion."""
        found: AbsentInLogs = {}
        for group, parts in self.logs.parts.items():
            hosted = {queue for queue in queues if group in self.catalog.groups_of(queue)}
            partitions = [(queue, n) for queue in hosted for n in range(len(self.catalog.queues[queue].groups))]
            wanted = {part.key for part in parts[-2:] if hosted}  # The newest may be damaged.
            if deleted := hosted & self.catalog.deleted_at.keys():
                wanted |= _with_last_batches(parts, deleted)
            for part in (part for part in parts if part.key in wanted):
                for key, absent in jumps_in(_states(part), partitions).items():
                    found[key] = absent | found.get(key, NOTHING_ABSENT)
        return found

    def parts_from_start(self, group: int) -> list[IntervalPart]:
        """A group's parts from the start of the span to the archive's end."""
        since = self._span.since or 0
        return [part for part in self.logs.parts.get(group, ()) if part.interval.end.log_time >= since]

    def names(self) -> Mapping[int, str]:
        return names_for_tasks(self.logs.repository, self.catalog.names, self.queues)

    def intervals(self) -> dict[int, list[IntervalPart]]:
        return self._selected

    def event_tasks(self, scan: EventScan) -> Iterator[TableTask]:
        for group, selected in self._selected.items():
            keys = {part.key for part in selected}
            for replay in replays_of(self.logs.parts.get(group, []), keys):
                yield partial(replay.read, scan)

    def chunks(self, group: int) -> list[ArchivedChunk]:
        return [part.chunk() for part in self.parts_with_batches.get(group, ())]

    def portions(self) -> Iterator[BatchPortion]:
        for parts in self.parts_with_batches.values():
            for part in parts:
                choice = imports_in(part, self.copies)
                yield BatchPortion([part.chunk()], choice, self.copies.absent)


def _with_last_batches(parts: Sequence[IntervalPart], queues: Collection[int]) -> set[PartKey]:
    """The parts that have the last batch of one of these queues' partitions, as far as they are indexed."""
    last = {
        (stored.queue, stored.partition): part.key
        for part, ranges in with_indexed_offsets(parts)
        for stored in ranges or ()
        if stored.queue in queues
    }
    return set(last.values())


def _states(part: IntervalPart) -> Iterator[QueueMachine]:
    """Yield the state before each entry that deletes a partition, and the last. The object is reused."""
    with suppress(Corrupted):  # The read that follows reports the damage.
        replay = part.begin_replay()
        for entry in part.entries():
            if any(header[:1] == _DROP for header, _body in commands(entry)):
                yield replay.machine
            replay.apply(entry)
        yield replay.machine
