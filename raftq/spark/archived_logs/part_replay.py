"""Replays one part of a log archive into events (sends, deliveries, acks and so on), for the table `events`.

A part is a snapshot of a Raft group and the entries after it, and is one Spark task. All parts together give
each event of the log once. A replay begins with the deliveries that are open in its snapshot. An earlier part
has shown those already, so they are left out, unless they were made before the archive's beginning or in a gap.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import pyarrow as pa

from raftq.archive.chain import read_chain
from raftq.errors import Corrupted
from raftq.past.log_events import KINDS, LogEvent
from raftq.spark.archived_logs.interval_parts import IntervalPart, PartKey, indexed_offsets, parts_of
from raftq.spark.logs.event_scan import EventScan
from raftq.spark.logs.log_rows import entry_publishes

_PartitionId = tuple[int, int]
"""A queue's id and a partition's number."""

_PARTS_CARRIED: Final = 2
"""A task that looks further back reads the archive's metadata. If each carried all earlier parts, the size
of the plan would grow with the square of their number."""


@dataclass
class _BatchTimes:
    """One partition's batches in one interval. Those from `offsets[n]` on were published at `times[n]`."""

    offsets: "array[int]" = field(default_factory=lambda: array("q"))
    times: "array[int]" = field(default_factory=lambda: array("q"))
    stop: int = 0

    def add(self, start: int, stop: int, published_at: int) -> None:
        # A partition that returns to a group stores its offsets again, and the offsets must ascend.
        while self.offsets and self.offsets[-1] >= start:
            self.offsets.pop()
            self.times.pop()
        if not self.times or self.times[-1] != published_at:
            self.offsets.append(start)
            self.times.append(published_at)
        self.stop = stop


class _StoringPart(NamedTuple):
    """The newest earlier part that stores the offsets from `start` to `stop` of a partition."""

    start: int
    stop: int
    part: IntervalPart


class _SameTimeRange(NamedTuple):
    """Consecutive messages, up to the offset `stop`, with one time of publish. None is an unknown one."""

    stop: int
    published_at: int | None


class EarlierPublishes:
    """Fills in `published_at`. It stays None if the publish is not in the archive, or is damaged.

    An archive stores each Raft group's log as intervals: a snapshot and the entries after it.

    A snapshot does not have those times, so the replay of one interval knows only those of its own messages.
    The others are in the batches of earlier intervals of the same group. That holds for a partition that has
    moved between groups too, because an imported batch carries the time of its original.

    The search goes back only as far as an event asks for. It reads the small index of offsets of each interval
    that it passes, and the entries of only those that have such a message. It never replays them.

    Args:
        earlier: The group's parts before the replayed one, newest first. They are taken as needed.
        queues: The queues that will be asked for, or None for all.
    """

    def __init__(self, earlier: Iterator[IntervalPart], queues: Collection[int] | None) -> None:
        self._earlier = earlier
        self._queues = queues
        self._sources: dict[_PartitionId, list[_StoringPart]] = defaultdict(list)
        """By descending offsets, without overlaps."""
        self._batches: dict[PartKey, dict[_PartitionId, _BatchTimes]] = {}

    def date_all(self, events: Iterable[LogEvent]) -> Iterator[LogEvent]:
        for event in events:
            if self._lacks_time(event):
                yield from self._dated(event)
            else:
                yield event

    def _lacks_time(self, event: LogEvent) -> bool:
        if event.published_at is not None or event.event not in KINDS:
            return False
        return self._queues is None or event.queue in self._queues

    def _dated(self, event: LogEvent) -> Iterator[LogEvent]:
        """The event with `published_at`, split where its messages were published at different times."""
        start = event.offset
        while start < event.stop:
            run = self._run_at((event.queue, event.partition), start, event.stop)
            yield event._replace(offset=start, count=run.stop - start, published_at=run.published_at)
            start = run.stop

    def _run_at(self, partition: _PartitionId, offset: int, limit: int) -> _SameTimeRange:
        sources = self._sources[partition]
        while not sources or sources[-1].start > offset:
            part = next(self._earlier, None)
            if part is None:
                break
            self._add_sources(part)
        position = bisect_left(sources, -offset, key=lambda source: -source.start)
        if position > 0:
            limit = min(limit, sources[position - 1].start)
        if position == len(sources) or offset >= sources[position].stop:
            return _SameTimeRange(limit, published_at=None)
        source = sources[position]
        limit = min(limit, source.stop)
        batches = self._batches_of(source.part).get(partition)
        # The index can promise more than the part has, if damage or a fork has cut its entries short.
        if batches is None or offset >= batches.stop:
            return _SameTimeRange(limit, published_at=None)
        following = bisect_right(batches.offsets, offset)
        stop = batches.offsets[following] if following < len(batches.offsets) else batches.stop
        published_at = batches.times[following - 1] if following > 0 else None
        return _SameTimeRange(min(limit, stop), published_at)

    def _add_sources(self, part: IntervalPart) -> None:
        ranges = indexed_offsets(part)
        if ranges is None:
            for partition, batches in self._batches_of(part).items():
                self._add_source(partition, _StoringPart(batches.offsets[0], batches.stop, part))
            return
        for stored in ranges:
            if self._queues is None or stored.queue in self._queues:
                partition = (stored.queue, stored.partition)
                self._add_source(partition, _StoringPart(stored.start, stored.stop, part))

    def _add_source(self, partition: _PartitionId, source: _StoringPart) -> None:
        sources = self._sources[partition]
        if not sources:
            sources.append(source)
        elif source.start < sources[-1].start:
            sources.append(source._replace(stop=min(source.stop, sources[-1].start)))

    def _batches_of(self, part: IntervalPart) -> dict[_PartitionId, _BatchTimes]:
        if part.key not in self._batches:
            self._batches[part.key] = self._read(part)
        return self._batches[part.key]

    def _read(self, part: IntervalPart) -> dict[_PartitionId, _BatchTimes]:
        by_partition: dict[_PartitionId, _BatchTimes] = defaultdict(_BatchTimes)
        # The task of that part reports its damage, if the part is in the chosen span.
        with suppress(Corrupted):
            for entry in part.entries():
                for stamp, _data, _is_compacted in entry_publishes(entry):
                    if self._queues is None or stamp.queue in self._queues:
                        published_at = stamp.appended_at if stamp.is_imported else entry.log_time
                        batches = by_partition[stamp.queue, stamp.partition]
                        batches.add(stamp.base_offset, stamp.base_offset + stamp.count, published_at)
        return by_partition


class PartReplay(NamedTuple):
    """The work of one task. It is picklable."""

    part: IntervalPart
    preceding: Sequence[IntervalPart]
    """The parts just before it, oldest first."""
    has_older_parts: bool
    continues: bool
    """Whether another task reads the entries up to this part's start."""

    def read(self, scan: EventScan) -> Iterator[pa.RecordBatch]:
        """The rows of the part's events.

        Raises: Corrupted if the scan fails on errors; InvalidArgument if this process cannot see the archive.
        """
        return scan.convert(self._events(scan), group=self.part.group, mark=self.part.last)

    def _events(self, scan: EventScan) -> Iterator[LogEvent]:
        try:
            yield from self._with_publish_times(scan, self._own_events(scan))
        except Corrupted as error:
            raise self.part.as_gap(error) from error

    def _own_events(self, scan: EventScan) -> Iterator[LogEvent]:
        """The events that no other task gives."""
        start_index = self.part.start.index
        for event in scan.events_of(*self.part.replay()):
            is_from_snapshot = event.index == start_index
            if is_from_snapshot and self.continues:
                continue
            if not (is_from_snapshot and self._was_shown_before_gap(event)):
                yield event

    def _with_publish_times(self, scan: EventScan, events: Iterable[LogEvent]) -> Iterable[LogEvent]:
        publishes = EarlierPublishes(self._earlier_parts(), scan.queues)
        # A range ends where the time of publish changes, even if that column is not read.
        if scan.ranges or "published_at" in scan.schema.names:
            return publishes.date_all(events)
        return events

    def _was_shown_before_gap(self, event: LogEvent) -> bool:
        """Whether an event from the part's snapshot is a delivery that an earlier part has."""
        if event.event != "delivered" or not self.preceding:
            return False
        return event.log_time <= self.preceding[-1].interval.end.log_time

    def _earlier_parts(self) -> Iterator[IntervalPart]:
        """All the group's parts before this one, newest first."""
        yield from reversed(self.preceding)
        if not self.has_older_parts:
            return
        repository = self.part.repository
        log = read_chain(repository).contents().logs.get(self.part.interval.group)
        if log is None:
            return
        # A fork of the log, as by a restore, that was archived after the planning must not cut these parts.
        own_number = self.part.interval.number
        intervals = [interval for interval in log.intervals if interval.number <= own_number]
        oldest_carried = self.preceding[0].interval.number
        for part in reversed(parts_of(repository, intervals)):
            if part.interval.number < oldest_carried and not part.is_lost:
                yield part


def replays_of(parts: Sequence[IntervalPart], selected: Collection[PartKey]) -> Iterator[PartReplay]:
    """The tasks for the selected ones of a group's parts."""
    for position, part in enumerate(parts):
        if part.key not in selected:
            continue
        first_carried = max(position - _PARTS_CARRIED, 0)
        preceding = parts[first_carried:position]
        previous = preceding[-1] if preceding else None
        continues = previous is not None and previous.key in selected and previous.last == part.start.index
        has_entries = part.last > part.start.index
        if has_entries or not continues:
            yield PartReplay(part, preceding, has_older_parts=first_carried > 0, continues=continues)
