"""Translates between a log's entry indexes, timestamps and message offsets, for retention and for readers.

`PublishTimes` reads the original publish times of batches that were imported, as when their partition changed groups.
Readers and retention by age need those, not the time of the copy. The times are in the headers of the
publish commands (*stamps*), which the in-memory index does not hold. After each move into the group (an
`arrival`), all imported batches precede those published here, so stamps are read only below the first of the
latter.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from msgspec.structs import replace

from raftq.base.batch import HEADER_BYTES, HEADER_STRUCT, STAMP_BYTES, Header, Stamp, read_stamp
from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId
from raftq.errors import Corrupted, RaftqError
from raftq.log.raft.entry import BODY_IS_DIGEST, ENTRY_HEADER_BYTES, HEADER
from raftq.log.storage.batch_index import BatchLocation, CoveredRanges, FoundRun
from raftq.log.storage.entry_index import FileLocation
from raftq.log.storage.file_reads import LogFiles, StoredBatch, published_at
from raftq.log.storage.kept.lookup import KeptLookup
from raftq.log.storage.replay import LogContents


class _EntryStamps:
    """Finds the stamps of one stored entry by the positions of their batches."""

    def __init__(self, index: Index, location: FileLocation, head: bytes) -> None:
        fields = HEADER.unpack_from(head)
        self.index = index
        self.log_time = Micros(fields[7])
        self._head = head
        self._end = location.position + location.length
        headers_at = ENTRY_HEADER_BYTES + 8 * fields[8]
        table = array("I", head[ENTRY_HEADER_BYTES:headers_at])
        self._headers = list(accumulate(table[::2], initial=headers_at))
        self._bodies = list(accumulate(table[1::2], initial=location.position + len(head)))

    def _from(self, position: int, count: int) -> bytes:
        ordinal = bisect_right(self._bodies, position) - 1
        start = self._headers[ordinal] % BODY_IS_DIGEST  # The sum includes the digest flags.
        return self._head[start : start + count * STAMP_BYTES]

    def of(self, position: int, base_offset: int) -> Stamp:
        """Return the stamp of the batch at this file position. Raises: Corrupted."""
        try:
            stamp = read_stamp(self._from(position, 1))
        except RaftqError as error:
            raise Corrupted(f"entry {self.index} has an invalid stamp: {error}") from error
        if stamp.base_offset != base_offset:
            raise Corrupted(f"entry {self.index} has no stamp for offset {base_offset}")
        return stamp

    def times(self, run: FoundRun, low: int) -> Sequence[int]:
        """The times in the verified stamp of the run's row `low`, and in the next if those are of its kind.

        An import writes its stamps side by side, so they are read and checked as columns.
        """
        high = bisect_left(run.positions, self._end, low + 1)
        data = self._from(run.positions[low], high - low)
        data = data[: len(data) - len(data) % STAMP_BYTES]
        words = array("Q", data)
        are_alike = (
            words[::4] == words[:1] * (high - low)
            and words[2::4] == run.bases[low:high]
            and array("I", data)[3::8] == run.counts[low:high]
        )
        return words[3::4] if are_alike else words[3:4]


class PublishTimes:
    """The log times at which the batches of one log were published, here or in another group."""

    def __init__(self, contents: LogContents, files: LogFiles) -> None:
        self._contents = contents
        self._files = files
        self._local_from: dict[tuple[QueueId, PartitionNumber, int], Offset] = {}
        """For each arrival, the lowest offset known to have been published here."""

    def may_be_imported(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> bool:
        arrival = self._contents.batches.arrival(queue, partition)
        local_from = self._local_from.get((queue, partition, arrival))
        return arrival > 0 and (local_from is None or offset < local_from)

    def restored(
        self, queue: QueueId, partition: PartitionNumber, run: FoundRun, read: list[StoredBatch]
    ) -> list[StoredBatch]:
        """The batches that were read from `run`, with the original log times of the imported ones.

        Raises: Corrupted.
        """
        if not self.may_be_imported(queue, partition, read[0].base_offset):
            return read
        found: list[StoredBatch] = []
        stamps = self._stamps(read[0].index)
        while (at := len(found)) < len(read):
            if read[at].index != stamps.index:
                stamps = self._stamps(read[at].index)
            stamp = stamps.of(run.positions[at], run.bases[at])
            if not stamp.is_imported:
                self._note_local(stamp)
                break
            times = stamps.times(run, at)
            found += [
                replace(each, log_time=min(each.log_time, time))
                for each, time in zip(read[at : at + len(times)], times, strict=True)
            ]
        return found + read[at:]

    def of(self, queue: QueueId, partition: PartitionNumber, batch: BatchLocation) -> Micros:
        """The log time of one batch's publish.

        Raises: Corrupted.
        """
        index = self._contents.entries.index_at(batch.location.segment, batch.location.position)
        assert index is not None, "a batch is part of an entry"
        if not self.may_be_imported(queue, partition, batch.base_offset):
            log_time = self._files.log_time(index)
            if log_time is None:
                raise Corrupted(f"entry {index} was lost to corruption")
            return log_time
        stamps = self._stamps(index)
        stamp = stamps.of(batch.location.position, batch.base_offset)
        if not stamp.is_imported:
            self._note_local(stamp)
        return published_at(stamp, stamps.log_time)

    def first_since(
        self, queue: QueueId, partition: PartitionNumber, start: Offset, timestamp: Micros
    ) -> Offset | None:
        """The first batch from `start` on that was published at or after `timestamp`, or None.

        Raises: Corrupted.
        """
        batches = self._contents.batches
        bounds = batches.bounds(queue, partition)
        low, high = start, start if bounds is None else bounds[1]
        first = None
        probe = low  # Usually the result, unless the import is recent.
        while low < high:
            found = batches.first_from(queue, partition, probe)
            if found is None or found.base_offset >= high:
                high = probe
            elif self.of(queue, partition, found) >= timestamp:
                first = found.base_offset
                high = min(probe, first)
            else:
                low = Offset(found.base_offset + found.count)
            probe = Offset((low + high) // 2)
        return first

    def _stamps(self, index: Index) -> _EntryStamps:
        return _EntryStamps(index, *self._files.head(index))

    def _note_local(self, stamp: Stamp) -> None:
        key = (stamp.queue, stamp.partition, stamp.arrival)
        if key not in self._local_from:
            batches = self._contents.batches
            self._local_from = {
                old: offset
                for old, offset in self._local_from.items()
                if old[2] == batches.arrival(*old[:2]) and batches.bounds(*old[:2])
            }
        self._local_from[key] = min(self._local_from.get(key, stamp.base_offset), stamp.base_offset)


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

    def batch_header(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> Header | None:
        """The unverified header of the batch in the log that holds `offset`. Statistics need not read the rest."""
        found = self._contents.batches.first_from(queue, partition, offset)
        if found is None or found.base_offset > offset:
            return None
        start = found.location.position
        try:
            data = self._files.read(found.location.segment, start, start + HEADER_BYTES)
        except Corrupted:
            return None
        return Header._make(HEADER_STRUCT.unpack(data))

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
