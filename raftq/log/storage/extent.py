"""Translates between a log's entry indexes, timestamps and message offsets, for retention and for readers."""

from bisect import bisect_left
from typing import NamedTuple

from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted
from raftq.log.storage.batch_index import CoveredRanges
from raftq.log.storage.imported import PublishTimes
from raftq.log.storage.index import FileLocation
from raftq.log.storage.kept.lookup import KeptLookup
from raftq.log.storage.reading import LogFiles
from raftq.log.storage.replay import LogContents


class TimePosition(NamedTuple):
    """Where a log, and one partition in it, reach a log time (the timestamp in its entries)."""

    entry: Index
    """The first entry at or after that time, or the last index plus one."""
    offset: Offset | None
    """The first stored offset published at or after that time, if any."""


class LogLookup:
    """Read-only lookups between a log's indexes, times and offsets.

    `below` looks up old batches whose entries were deleted, in the kept files beside the log (`kept/`).
    Queued writes count as newer than any argument. The result is None where entries are lost.
    """

    def __init__(self, contents: LogContents, files: LogFiles, times: PublishTimes, below: KeptLookup) -> None:
        self._below = below
        self._contents = contents
        self._files = files
        self._times = times

    @property
    def gone_through(self) -> Index:
        """The last entry that was compacted away or lost its bodies to compaction.

        This can be lower than `GroupLog.first_index` implies. The local state machine never goes
        back before an installed snapshot, but the earlier entries are fetched and can be replayed.
        """
        return max(self._contents.base.index, self._contents.not_whole_through)

    def first_index_since(self, timestamp: Micros) -> Index | None:
        """The first index with a log time at or after `timestamp`, or the last index plus one.

        Log times never decrease, so a binary search finds it in a few short reads.
        """
        entries = self._contents.entries
        if entries.holes:
            return None

        def log_time(index: int) -> Micros:
            found = self._files.log_time(Index(index))
            if found is None:
                raise Corrupted(f"entry {index} is not stored")
            return found

        try:
            indexes = range(entries.first_index, entries.last_index + 1)
            return Index(entries.first_index + bisect_left(indexes, timestamp, key=log_time))
        except Corrupted:
            return None

    def first_offset_since(self, queue: QueueId, partition: PartitionNumber, timestamp: Micros) -> TimePosition | None:
        """Look up a time in a partition. Batches copied from another group count with their original times."""
        index = self.first_index_since(timestamp)
        if index is None:
            return None
        kept = self._below.first_since(queue, partition, timestamp)
        if not self._below.is_complete:
            return None
        if kept is not None:
            return TimePosition(index, kept)
        first = self.first_offset_after(queue, partition, Index(index - 1))
        if first is None or not self._times.may_be_imported(queue, partition, first):
            return TimePosition(index, first)
        try:
            return TimePosition(index, self._times.first_since(queue, partition, first, timestamp))
        except Corrupted:
            return None

    def published_at(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Micros | None:
        """The log time at which `offset`, or else the next stored one, was first published."""
        if (kept := self._below.published_at(queue, partition, offset)) is not None:
            return kept
        found = self._contents.batches.first_from(queue, partition, offset)
        try:
            return self._times.of(queue, partition, found) if found else None
        except Corrupted:
            return None

    def index_of(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Index | None:
        """The index of the entry whose batch holds `offset`, or else has the next higher offset."""
        _, after = self._contents.batches.around(queue, partition, offset)
        return None if after is None else self._index_at(after)

    def first_offset_after(self, queue: QueueId, partition: PartitionNumber, index: Index) -> Offset | None:
        """The first offset in the entries after `index`; None if they hold no batch."""
        batches = self._contents.batches
        return batches.first_after(queue, partition, index, self._index_at)

    def begin_of_newest(self, queue: QueueId, partition: PartitionNumber, newest_bytes: int) -> Offset:
        """The first offset of the newest batches that fit in `newest_bytes`; 0 if all fit."""
        found = self._contents.batches.begin_of_newest(queue, partition, newest_bytes)
        return found or self._below.begin_of_newest(queue, partition, newest_bytes)

    def bytes_among(self, queue: QueueId, partition: PartitionNumber, covered: CoveredRanges) -> int:
        """The size of the batches, in the log and in kept files, that lie entirely within the `covered` ranges."""
        in_log = self._contents.batches.bytes_among(queue, partition, covered)
        return in_log + self._below.bytes_among(queue, partition, covered)

    def gaps(self, queue: QueueId, partition: PartitionNumber, start: int, stop: int) -> list[tuple[int, int]]:
        """The ranges in [start, stop) of which neither the log nor a kept file has a written batch."""
        key = self._below.key(queue, partition)
        return [
            gap
            for in_log in self._contents.batches.gaps(queue, partition, start, stop)
            for gaps in self._below.gaps_within(key, *in_log)
            for gap in gaps
        ]

    def _index_at(self, location: FileLocation) -> Index:
        index = self._contents.entries.index_at(location.segment, location.position)
        assert index is not None, "a batch is part of an entry"
        return index
