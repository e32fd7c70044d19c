"""The in-memory index from queue, partition and offset to a batch's location: 20 bytes a batch.

`GroupLog` uses it to find the messages that consumers and readers request. A partition's batches are a list
of runs. Each has the columns of consecutive batches in one segment or patch (a file of repaired entries), so a
change copies only the runs of the files that it touches. This module reads no files and verifies nothing.
It learns a batch's offsets from the header of its publish command, the *stamp*.

A partition that moves into this group more than once stores the same offsets again. Each move has a
higher placement number, `arrival`, which is therefore part of the index's key. Lookups use the highest.
Offsets ascend within one arrival.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from struct import Struct
from typing import Final, NamedTuple

from raftq.base.batch import MAX_ARRIVAL, PUBLISH, STAMP_BYTES
from raftq.base.ids import Index, Offset, PartitionNumber, QueueId
from raftq.log.raft.entry import BODY_IS_DIGEST, ENTRY_HEADER_BYTES, HEADER, Buffer, Entry
from raftq.log.storage.index import PATCH, ByteRange, EntryRun, FileLocation

_STAMP: Final = Struct("<BBHIIIQ8x")
assert _STAMP.size == STAMP_BYTES
_COMPACTED_STAMP: Final = STAMP_BYTES | BODY_IS_DIGEST
_PAIR: Final = Struct("<II")
_MANY: Final = 6
"""From this many batches in an entry, reading them as columns is faster than one by one."""

_Key = tuple[int, int, int]
"""Queue, partition and arrival."""


class BatchLocation(NamedTuple):
    """One stored batch."""

    base_offset: Offset
    count: int  # type: ignore[assignment] # A tuple's count() is not missed.
    location: FileLocation


class FoundRun(NamedTuple):
    """Consecutive batches of a partition in one segment or patch, as columns. Never empty."""

    file: int
    bases: Sequence[int]
    counts: Sequence[int]
    positions: Sequence[int]
    lengths: Sequence[int]


CoveredRanges = Callable[[int, int], Iterable[tuple[int, int]]]
"""Returns the parts of [start, stop) that belong to some set of offsets."""


class BatchRun(NamedTuple):
    """The batches of one arrival of a partition in one segment or patch."""

    queue: QueueId
    partition: PartitionNumber
    bases: "array[int]"
    counts: "array[int]"
    positions: "array[int]"
    lengths: "array[int]"
    arrival: int

    def chunks(self, messages: int) -> Iterator[tuple[Offset, Offset]]:
        """Split the run at batch boundaries into offset ranges of about `messages` messages."""
        chunk = self.chunk_from(0, messages)
        while chunk is not None:
            yield chunk
            _, stop = chunk
            chunk = self.chunk_from(stop, messages)

    def chunk_from(self, offset: int, messages: int) -> tuple[Offset, Offset] | None:
        """The offsets of the next batches from `offset` on that have about `messages` messages, if any."""
        first = bisect_left(self.bases, offset)
        if first == len(self.bases):
            return None
        start = self.bases[first]
        after = max(bisect_left(self.bases, start + messages), first + 1)
        return Offset(start), Offset(self.bases[after - 1] + self.counts[after - 1])

    def bytes_within(self, start: int, stop: int) -> int:
        """The size of the batches that are entirely within offsets [start, stop)."""
        first, after = bisect_left(self.bases, start), bisect_left(self.bases, stop)
        if first < after and self.bases[after - 1] + self.counts[after - 1] > stop:
            after -= 1
        return sum(self.lengths[first:after])

    def within(self, entries: EntryRun) -> "BatchRun":
        """The batches in `entries`, which must be the segment's last entries."""
        start = len(self.positions)
        if entries.positions:
            start = bisect_left(self.positions, entries.positions[0])
        return self._replace(
            bases=self.bases[start:],
            counts=self.counts[start:],
            positions=self.positions[start:],
            lengths=self.lengths[start:],
        )


class _IndexedRun:
    """Consecutive batches of one arrival of a partition in one file. Never empty once indexed."""

    __slots__ = ("bases", "counts", "file", "key", "lengths", "positions", "size")

    def __init__(self, key: _Key, file: int) -> None:
        self.key = key
        self.file = file
        self.bases = array("Q")
        self.counts = array("I")
        self.positions = array("I")
        self.lengths = array("I")
        self.size = 0
        """The sum of `lengths`."""

    def append(self, base: int, count: int, position: int, length: int) -> None:
        self.bases.append(base)
        self.counts.append(count)
        self.positions.append(position)
        self.lengths.append(length)
        self.size += length

    def extend(self, other: "BatchRun | _IndexedRun") -> None:
        self.bases += other.bases
        self.counts += other.counts
        self.positions += other.positions
        self.lengths += other.lengths
        self.size += other.size if isinstance(other, _IndexedRun) else sum(other.lengths)

    def part(self, start: int, stop: int) -> "_IndexedRun":
        """A copy of the batches with ordinals [start, stop)."""
        part = _IndexedRun(self.key, self.file)
        part.bases, part.counts = self.bases[start:stop], self.counts[start:stop]
        part.positions, part.lengths = self.positions[start:stop], self.lengths[start:stop]
        part.size = sum(part.lengths)
        return part

    def view(self) -> BatchRun:
        """The same columns, not copied."""
        queue, partition, arrival = self.key
        columns = self.bases, self.counts, self.positions, self.lengths
        return BatchRun(QueueId(queue), PartitionNumber(partition), *columns, arrival)

    def location(self, ordinal: int) -> FileLocation:
        return FileLocation(self.file, self.positions[ordinal], self.lengths[ordinal])

    def start(self) -> Offset:
        return Offset(self.bases[0])

    def end(self, ordinal: int = -1) -> Offset:
        """The offset after a batch, by default the last."""
        return Offset(self.bases[ordinal] + self.counts[ordinal])

    def ordinal_from(self, offset: Offset) -> int:
        """The batch that holds `offset`, or else the first one after it."""
        ordinal = bisect_right(self.bases, offset)
        return ordinal - 1 if ordinal and self.end(ordinal - 1) > offset else ordinal


class BatchIndex:
    """Locations of stored batches by queue, partition and offset."""

    __slots__ = ("_arrivals", "_by_file", "_lasting", "_runs", "ever_held")

    def __init__(self) -> None:
        self._runs: dict[_Key, list[_IndexedRun]] = {}
        """In offset order."""
        self._by_file: dict[int, dict[_IndexedRun, None]] = {}
        """The same runs, as an ordered set for each file."""
        self._arrivals: dict[tuple[int, int], int] = {}
        """The highest arrival of each partition that has moved into this log."""
        self._lasting: dict[tuple[int, int], int] = {}
        """The highest arrival that counts even without a batch. No tail truncation undoes it."""
        self.ever_held: dict[int, dict[tuple[int, int], None]] = {}
        """The partitions of which each file has had a batch, as an ordered set. Erasure needs them even
        after the batches have left the index, so they stay until the file's owner removes them."""

    def clear(self) -> None:
        self._runs.clear()
        self._by_file.clear()
        self._arrivals.clear()
        self._lasting.clear()

    # --- Arrivals -----------------------------------------------------------------------------

    def arrival(self, queue: QueueId, partition: PartitionNumber) -> int:
        """The partition's highest arrival in this log. Batches of lower ones are never needed."""
        return self._arrivals.get((queue, partition), 0)

    def note_arrival(self, key: _Key) -> None:
        """Hide the partition's earlier arrivals, even if this one has no batch."""
        _raise_arrival(self._arrivals, key)
        _raise_arrival(self._lasting, key)

    def forget_arrivals(self, is_deleted: Callable[[QueueId, PartitionNumber], bool]) -> None:
        """Forget the arrivals of deleted partitions, unless the log still has a batch of them."""
        deleted = {each for each in self._arrivals if is_deleted(QueueId(each[0]), PartitionNumber(each[1]))}
        if deleted:
            for each in deleted.difference(key[:2] for key in self._runs):
                del self._arrivals[each]
                self._lasting.pop(each, None)

    # --- Adding -------------------------------------------------------------------------------

    def add_entry(self, head: Buffer, segment: int, position: int) -> None:
        """Index the batches of the entry at `position`; `head` has its table and command headers."""
        run = _run_of(head, position)
        if run is not None:
            self.extend(segment, run)
            return
        for key, base, messages, body_at, body_bytes in _batches_of(head, position):
            self._last_run(key, segment).append(base, messages, body_at, body_bytes)

    def extend(self, segment: int, run: BatchRun) -> None:
        """Append a whole run to its partition."""
        if run.bases:
            self._last_run((run.queue, run.partition, run.arrival), segment).extend(run)

    def _last_run(self, key: _Key, segment: int) -> _IndexedRun:
        runs = self._runs.get(key, ())
        if runs and runs[-1].file == segment:
            return runs[-1]
        run = _IndexedRun(key, segment)
        self._insert(len(runs), run)
        return run

    def add_patch(self, file: int, batches: Iterable[BatchRun], replaced: Iterable[ByteRange]) -> None:
        """Index the result of `batch_runs` for a patch, instead of the `replaced` copies."""
        self._remove(replaced)
        for columns in batches:
            key = (columns.queue, columns.partition, columns.arrival)
            if not columns.bases:
                self.note_arrival(key)
                continue
            run = _IndexedRun(key, file)
            run.extend(columns)
            runs = self._runs.get(key, [])
            at = bisect_left(runs, run.start(), key=_IndexedRun.start)
            if at and runs[at - 1].bases[-1] > run.start():
                # The patch fills a hole in the middle of a segment.
                split = bisect_left(runs[at - 1].bases, run.start())
                self._cut(runs[at - 1], split, split)
            self._insert(at, run)

    def _insert(self, at: int, run: _IndexedRun) -> None:
        _raise_arrival(self._arrivals, run.key)
        self._runs.setdefault(run.key, []).insert(at, run)
        self._by_file.setdefault(run.file, {})[run] = None
        self._note_partition_in_file(run.file, run.key)

    def note_discarded(self, head: Buffer, segment: int) -> None:
        """Record the partitions of an entry that is written to a segment, although it is discarded already."""
        for key, *_ in _batches_of(head, 0):
            self._note_partition_in_file(segment, key)

    def _note_partition_in_file(self, file: int, key: _Key) -> None:
        queue, partition, _arrival = key
        self.ever_held.setdefault(file, {})[queue, partition] = None

    # --- Removing -----------------------------------------------------------------------------

    def forget(self, ranges: Iterable[ByteRange]) -> None:
        """Remove the batches of compacted or lost entries. Their arrivals still count."""
        for key in self._remove(ranges):
            self.note_arrival(key)

    def truncate(self, ranges: Iterable[ByteRange]) -> None:
        """Remove the batches of a discarded tail, and undo the arrivals that began in it."""
        if any(key[2] and key not in self._runs for key in self._remove(ranges)):
            self._arrivals = dict(self._lasting)
            for key in self._runs:
                _raise_arrival(self._arrivals, key)

    def _remove(self, ranges: Iterable[ByteRange]) -> list[_Key]:
        """Remove the batches that start in the ranges, and return whose they were."""
        keys = []
        for file, start, stop in ranges:
            for run in list(self._by_file.get(file, ())):
                low, high = bisect_left(run.positions, start), bisect_left(run.positions, stop)
                if low < high:
                    self._cut(run, low, high)
                    keys.append(run.key)
        return keys

    def _cut(self, run: _IndexedRun, start: int, stop: int) -> None:
        """Replace a run with its parts before and after the ordinals [start, stop)."""
        sides = (0, start), (stop, len(run.bases))
        parts = [run.part(low, high) for low, high in sides if low < high]
        runs, in_file = self._runs[run.key], self._by_file[run.file]
        at = runs.index(run)
        runs[at : at + 1] = parts
        del in_file[run]
        in_file.update(dict.fromkeys(parts))
        if not runs:
            del self._runs[run.key]
        if not in_file:
            del self._by_file[run.file]

    # --- Lookups ------------------------------------------------------------------------------

    def runs_of(self, segment: int) -> list[BatchRun]:
        """A copy of the batches that are read from a segment or patch, by partition and arrival."""
        merged = BatchIndex()
        for run in sorted(self._by_file.get(segment, ()), key=lambda run: run.positions[0]):
            merged._last_run(run.key, segment).extend(run)
        return [run.view() for (run,) in merged._runs.values()]

    def shared_runs_of(self, file: int) -> list[BatchRun]:
        """`runs_of` without the copy, so the columns may grow later. A partition can have several runs."""
        return [run.view() for run in sorted(self._by_file.get(file, ()), key=_IndexedRun.start)]

    def runs_in_patches(self) -> dict[int, list[BatchRun]]:
        """The batches in patches, by patch number. The columns are shared, and never change."""
        return {file: self.shared_runs_of(file) for file in self._by_file if file >= PATCH}

    def _current(self, queue: QueueId, partition: PartitionNumber) -> Sequence[_IndexedRun]:
        """The runs of the highest arrival."""
        return self._runs.get((queue, partition, self._arrivals.get((queue, partition), 0)), ())

    def stored_bytes(self, queue: QueueId, partition: PartitionNumber) -> int:
        """The size of the current arrival's batches."""
        return sum(run.size for run in self._current(queue, partition))

    def bytes_among(self, queue: QueueId, partition: PartitionNumber, covered: CoveredRanges) -> int:
        """The size of the batches that lie entirely within the `covered` ranges."""
        total = 0
        for run in self._current(queue, partition):
            for start, stop in covered(run.bases[0], run.end(-1)):
                first = bisect_left(run.bases, start)
                after = bisect_left(run.bases, stop)
                if first < after and run.end(after - 1) > stop:
                    after -= 1
                total += sum(run.lengths[first:after])
        return total

    def begin_of_newest(self, queue: QueueId, partition: PartitionNumber, newest_bytes: int) -> Offset:
        """The first offset of the newest batches that fit in `newest_bytes`; 0 if all fit."""
        left = newest_bytes
        # Take whole runs, then bisect one: there may be millions of small batches.
        for run in reversed(self._current(queue, partition)):
            if run.size > left:
                break
            left -= run.size
        else:
            return Offset(0)
        low, stop = 0, len(run.bases)
        while stop - low > 1:
            middle = (low + stop) // 2
            size = sum(run.lengths[middle:stop])
            if size > left:
                low = middle
            else:
                left, stop = left - size, middle
        return run.end(low)

    def first_after(
        self, queue: QueueId, partition: PartitionNumber, index: Index, index_at: Callable[[FileLocation], Index]
    ) -> Offset | None:
        """The first offset in the entries after `index`; `index_at` gives a batch's entry."""
        runs = self._current(queue, partition)
        at = bisect_right(runs, index, key=lambda run: index_at(run.location(-1)))
        if at == len(runs):
            return None
        run = runs[at]
        ordinals = range(len(run.bases))
        at = bisect_right(ordinals, index, key=lambda ordinal: index_at(run.location(ordinal)))
        return Offset(run.bases[at])

    def find(
        self, queue: QueueId, partition: PartitionNumber, start: Offset, stop: Offset, max_bytes: int
    ) -> list[FoundRun]:
        """Batches that overlap [start, stop), in order, cut at max_bytes but at least one."""
        runs = self._current(queue, partition)
        found: list[FoundRun] = []
        budget = max(max_bytes, 0)
        for at in range(bisect_right(runs, start, key=_IndexedRun.end), len(runs)):
            run = runs[at]
            low = high = run.ordinal_from(start)
            for length in run.lengths[low : min(bisect_left(run.bases, stop), low + budget + 1)]:
                budget -= length
                if budget < 0 and (found or high > low):
                    break
                high += 1
            if low < high:
                found.append(_rows(run, slice(low, high)))
            if budget <= 0 or high < len(run.bases):
                break
        return found

    def gaps(self, queue: QueueId, partition: PartitionNumber, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The ranges in [start, stop) that have no batch."""
        runs = self._current(queue, partition)
        position = start  # Every offset below it has a batch, or is in a gap that was yielded.
        for run in runs[bisect_right(runs, start, key=_IndexedRun.end) :]:
            if run.start() >= stop:
                break
            for stored_start, stored_stop in _stored_ranges(run):
                gap_stop = min(stored_start, stop)
                if position < gap_stop:
                    yield position, gap_stop
                position = max(position, stored_stop)
        if position < stop:
            yield position, stop

    def first_from(self, queue: QueueId, partition: PartitionNumber, offset: Offset) -> BatchLocation | None:
        """The batch that holds `offset`, or else the first one after it."""
        runs = self._current(queue, partition)
        if (at := bisect_right(runs, offset, key=_IndexedRun.end)) == len(runs):
            return None
        run, ordinal = runs[at], runs[at].ordinal_from(offset)
        return BatchLocation(Offset(run.bases[ordinal]), run.counts[ordinal], run.location(ordinal))

    def around(
        self, queue: QueueId, partition: PartitionNumber, offset: Offset
    ) -> tuple[FileLocation | None, FileLocation | None]:
        """The locations of the last batch that starts before `offset` and the first from it on."""
        runs = self._current(queue, partition)
        before, after = None, self.first_from(queue, partition, offset)
        if at := bisect_left(runs, offset, key=_IndexedRun.start):
            before = runs[at - 1].location(bisect_left(runs[at - 1].bases, offset) - 1)
        return before, after.location if after else None

    def bounds(self, queue: QueueId, partition: PartitionNumber) -> tuple[Offset, Offset] | None:
        """The first stored offset, and the one after the last; None if there is no batch."""
        runs = self._current(queue, partition)
        return (runs[0].start(), runs[-1].end()) if runs else None


def batch_runs(entries: Iterable[tuple[Buffer, int]]) -> list[BatchRun]:
    """The batches of a patch's entries, each a head and a position.

    An empty run stands for the compacted batches of a partition that has moved, whose arrival still counts.
    """
    runs: dict[_Key, _IndexedRun] = {}
    compacted: dict[_Key, None] = {}

    def run_for(key: _Key) -> _IndexedRun:
        if key not in runs:
            runs[key] = _IndexedRun(key, PATCH)
        return runs[key]

    for head, position in entries:
        if (many := _run_of(head, position)) is not None:
            run_for((many.queue, many.partition, many.arrival)).extend(many)
            continue
        for key, base, messages, body_at, length in _batches_of(head, position, digests=True):
            if length:
                run_for(key).append(base, messages, body_at, length)
            else:
                compacted[key] = None
    empty_runs = [_IndexedRun(key, PATCH) for key in compacted]
    return [run.view() for run in (*empty_runs, *runs.values())]


def _raise_arrival(arrivals: dict[tuple[int, int], int], key: _Key) -> None:
    if key[2] > arrivals.get(key[:2], 0):
        arrivals[key[:2]] = key[2]


def _run_of(head: Buffer, position: int) -> BatchRun | None:
    """The fast path for an entry that holds only many batches of one partition; else None.

    Many producers that send small batches yield such entries. Read with the right stride, the
    command table and the stamps are numeric columns, so no Python code runs per batch.
    One command without a body may come first, as in an import.
    """
    fields = HEADER.unpack_from(head)
    count, headers_bytes = fields[8], fields[9]
    if count < _MANY:
        return None
    table_at, headers_at = ENTRY_HEADER_BYTES, ENTRY_HEADER_BYTES + 8 * count
    first_bytes, first_body_bytes = _PAIR.unpack_from(head, table_at)
    if not first_body_bytes:
        count, headers_bytes = count - 1, headers_bytes - first_bytes
        table_at, headers_at = table_at + _PAIR.size, headers_at + first_bytes
    if not count or headers_bytes != count * STAMP_BYTES:
        return None
    table = array("I", bytes(head[table_at : table_at + 8 * count]))
    stamps = bytes(head[headers_at : headers_at + headers_bytes])
    lengths, words = table[1::2], array("I", stamps)
    first, queue, partition = words[:3]
    if not (
        first & 0xFF == PUBLISH
        and all(lengths)
        and table[::2].count(STAMP_BYTES) == count
        and words[::8].count(first) == count
        and words[1::8].count(queue) == count
        and words[2::8].count(partition) == count
    ):
        return None
    positions = array("I", accumulate(lengths[:-1], initial=position + headers_at + headers_bytes))
    bases = array("Q", stamps)[2::4]
    counts, arrival = words[3::8], first >> 16 & MAX_ARRIVAL
    return BatchRun(QueueId(queue), PartitionNumber(partition), bases, counts, positions, lengths, arrival)


def _batches_of(head: Buffer, position: int, *, digests: bool = False) -> Iterator[tuple[_Key, int, int, int, int]]:
    """(key, base offset, messages, position, length) of an entry's batches.

    With `digests`, compacted batches of partitions that have moved are included, with length 0.

    The leader writes only well-formed stamps. Any other is skipped here, and left to the state
    machine.
    """
    fields = HEADER.unpack_from(head)
    count, headers_bytes = fields[8], fields[9]
    header_at = ENTRY_HEADER_BYTES + 8 * count
    body_at = position + header_at + headers_bytes
    for table_at in range(ENTRY_HEADER_BYTES, header_at, 8):
        header_bytes, body_bytes = _PAIR.unpack_from(head, table_at)
        if header_bytes == STAMP_BYTES and head[header_at] == PUBLISH and body_bytes:
            _, _, flags, queue, partition, messages, base = _STAMP.unpack_from(head, header_at)
            yield (queue, partition, flags & MAX_ARRIVAL), base, messages, body_at, body_bytes
        elif digests and header_bytes == _COMPACTED_STAMP and head[header_at] == PUBLISH:
            _, _, flags, queue, partition, messages, base = _STAMP.unpack_from(head, header_at)
            if flags:
                yield (queue, partition, flags & MAX_ARRIVAL), base, messages, body_at, 0
        header_at += header_bytes & ~BODY_IS_DIGEST
        body_at += body_bytes


def stamped(header: bytes) -> tuple[QueueId, PartitionNumber, Offset, Offset] | None:
    """A publish header's queue, partition and half-open offset range; None for other commands."""
    if len(header) != STAMP_BYTES or header[0] != PUBLISH:
        return None
    _, _, _, queue, partition, messages, base = _STAMP.unpack(header)
    return QueueId(queue), PartitionNumber(partition), Offset(base), Offset(base + messages)


def arrival_of(stamp: bytes) -> int:
    """The arrival number in a publish header."""
    return int.from_bytes(stamp[2:4], "little") & MAX_ARRIVAL


def highest_arrival(entries: Sequence[Entry], queue: QueueId, partition: PartitionNumber) -> int:
    """The partition's highest arrival in entries that are not indexed yet."""
    keys = (found[0] for entry in entries for found in _batches_of(entry.vectors[0], 0))
    return max((key[2] for key in keys if key[2] and key[:2] == (queue, partition)), default=0)


def _rows(run: _IndexedRun | FoundRun, rows: slice) -> FoundRun:
    return FoundRun(run.file, run.bases[rows], run.counts[rows], run.positions[rows], run.lengths[rows])


def up_to_gap(runs: list[FoundRun]) -> list[FoundRun]:
    """The batches up to the first gap in offsets, where a batch may be lost."""
    end = runs[0].bases[0] if runs else 0
    for at, run in enumerate(runs):
        for row, base in enumerate(run.bases):
            if base > end:
                return [*runs[:at], _rows(run, slice(row))] if row else runs[:at]
            end = base + run.counts[row]
    return runs


def _stored_ranges(run: _IndexedRun) -> Iterator[tuple[int, int]]:
    """The offsets of a run's batches. A run without gaps gives one range, so that its batches are not visited."""
    if sum(run.counts) == run.end() - run.start():
        yield run.start(), run.end()
        return
    for base, count in zip(run.bases, run.counts, strict=True):
        yield base, base + count
