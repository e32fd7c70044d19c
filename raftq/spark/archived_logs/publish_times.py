"""Fills the column `published_at` of an archive's events, for messages that an earlier interval published.

An archive stores each Raft group's log as intervals: a snapshot and the entries after it.

A snapshot does not have those times, so the replay of one interval knows only those of its own messages.
The others are in the batches of earlier intervals of the same group. That holds for a partition that has
moved between groups too, because an imported batch carries the time of its original.

The search goes back only as far as an event asks for. It reads the small index of offsets of each interval
that it passes, and the entries of only those that have such a message. It never replays them.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from raftq.errors import Corrupted
from raftq.past.events import KINDS, LogEvent
from raftq.spark.archived_logs.parts import IntervalPart, PartKey, indexed_offsets
from raftq.spark.logs.rows import entry_publishes

_PartitionId = tuple[int, int]
"""A queue's id and a partition's number."""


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
