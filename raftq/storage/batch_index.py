"""The in-memory index from queue, partition and offset to a batch's location: 20 bytes a batch.

Batches in patches are in an overlay that takes precedence over the segments, so a repair moves
nothing. This module reads no files and verifies nothing.

A partition that moves into this log more than once stores the same offsets again. Each *arrival* is
therefore indexed separately, and lookups use the highest. Offsets ascend within one arrival.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from heapq import merge
from itertools import accumulate, groupby
from operator import itemgetter
from struct import Struct
from typing import Final, NamedTuple

from raftq.batch import MAX_ARRIVAL, PUBLISH, STAMP_BYTES
from raftq.ids import Index, Offset, Partition, QueueId
from raftq.raft.entry import BODY_IS_DIGEST, ENTRY_HEADER_BYTES, HEADER, Buffer, Entry
from raftq.storage.index import EntryRun, Location

_STAMP: Final = Struct("<BBHIIIQ8x")
assert _STAMP.size == STAMP_BYTES
_COMPACTED_STAMP: Final = STAMP_BYTES | BODY_IS_DIGEST
_PAIR: Final = Struct("<II")
_MANY: Final = 6
"""From this many batches in an entry, reading them as columns is faster than one by one."""
_FIRST: Final = itemgetter(0)
_SECOND: Final = itemgetter(1)

_Key = tuple[int, int, int]
"""Queue, partition and arrival."""


class BatchLocation(NamedTuple):
    """One stored batch."""

    base_offset: Offset
    count: int  # type: ignore[assignment] # A tuple's count() is not missed.
    location: Location


class BatchRun(NamedTuple):
    """The batches of one arrival of a partition in one segment."""

    queue: QueueId
    partition: Partition
    bases: "array[int]"
    counts: "array[int]"
    positions: "array[int]"
    lengths: "array[int]"
    arrival: int

    def chunks(self, messages: int) -> Iterator[tuple[Offset, Offset]]:
        """Split the run at batch boundaries into offset ranges of about `messages` messages."""
        first = 0
        while first < len(self.bases):
            start = self.bases[first]
            after = max(bisect_left(self.bases, start + messages), first + 1)
            yield Offset(start), Offset(self.bases[after - 1] + self.counts[after - 1])
            first = after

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


class _Column:
    """The batches of one arrival of a partition, in offset order."""

    __slots__ = ("bases", "counts", "lengths", "positions", "segments", "sizes")

    def __init__(self) -> None:
        self.bases = array("Q")
        self.counts = array("I")
        self.positions = array("I")
        self.lengths = array("I")
        self.segments: list[tuple[int, int]] = []
        """(first ordinal, segment) for each segment."""
        self.sizes: list[int] = []
        """Bytes of the batches in each of these segments."""

    def location(self, ordinal: int) -> Location:
        run = bisect_right(self.segments, ordinal, key=_FIRST) - 1
        return Location(self.segments[run][1], self.positions[ordinal], self.lengths[ordinal])

    def reaches(self, segment: int, position: int) -> bool:
        """Whether the last batch is at or after the position."""
        if not self.positions:
            return False
        last = self.segments[-1][1]
        return last > segment or (last == segment and self.positions[-1] >= position)

    def drop(self, start: int, stop: int) -> None:
        """Remove the batches with ordinals [start, stop)."""
        if start == stop:
            return
        ends = [first for first, _ in self.segments[1:]] + [len(self.positions)]
        runs, self.segments, self.sizes = zip(self.segments, ends, self.sizes, strict=True), [], []
        begin = 0
        for (first, segment), end, size in runs:
            gone = self.lengths[max(first, start) : min(end, stop)]
            count = end - first - len(gone)
            if count:
                self.segments.append((begin, segment))
                self.sizes.append(size - sum(gone))
                begin += count
        for values in (self.bases, self.counts, self.positions, self.lengths):
            del values[start:stop]

    def run(self, segment: int) -> tuple[int, int]:
        """The half-open range of ordinals in a segment."""
        at = bisect_left(self.segments, segment, key=_SECOND)
        start = self.segments[at][0] if at < len(self.segments) else len(self.positions)
        if at == len(self.segments) or self.segments[at][1] != segment:
            return start, start
        after = at + 1
        is_last = after == len(self.segments)
        return start, len(self.positions) if is_last else self.segments[after][0]

    def ordinal(self, segment: int, position: int) -> int:
        """The ordinal of the first batch at or after the position."""
        return bisect_left(self.positions, position, *self.run(segment))

    def pop(self) -> None:
        self.sizes[-1] -= self.lengths[-1]
        for values in (self.bases, self.counts, self.positions, self.lengths):
            values.pop()
        if self.segments[-1][0] == len(self.positions):
            self.segments.pop()
            self.sizes.pop()


class BatchIndex:
    """Locations of stored batches by queue, partition and offset."""

    __slots__ = ("_arrivals", "_columns", "_patched")

    def __init__(self) -> None:
        self._columns: dict[_Key, _Column] = {}
        self._patched: dict[_Key, list[BatchLocation]] = {}
        """The batches in patches, by offset. They take precedence over those in segments."""
        self._arrivals: dict[tuple[int, int], int] = {}
        """The highest arrival of each partition that has moved into this log."""

    def clear(self) -> None:
        self._columns.clear()
        self._patched.clear()
        self._arrivals.clear()

    def arrival(self, queue: QueueId, partition: Partition) -> int:
        """The partition's highest arrival in this log. Batches of lower ones are never needed."""
        return self._arrivals.get((queue, partition), 0)

    def note_arrival(self, key: _Key) -> None:
        """Hide the partition's earlier arrivals, even if this one has no batch."""
        if key[2] > self._arrivals.get(key[:2], 0):
            self._arrivals[key[:2]] = key[2]

    def _add_column(self, key: _Key) -> _Column:
        self.note_arrival(key)
        column = self._columns[key] = _Column()
        return column

    def _current(
        self, queue: QueueId, partition: Partition
    ) -> tuple[_Column, Sequence[BatchLocation]]:
        """The batches of the highest arrival: those in segments, and those in patches."""
        key = (queue, partition, self._arrivals.get((queue, partition), 0))
        return self._columns.get(key, _NO_COLUMN), self._patched.get(key, ())

    def add_entry(self, head: Buffer, segment: int, position: int) -> None:
        """Index the batches of the entry at `position`; `head` has its table and command headers."""
        run = _run_of(head, position)
        if run is not None:
            self.extend(segment, run)
            return
        for key, base, messages, body_at, body_bytes in _batches_of(head, position):
            column = self._columns.get(key)
            if column is None:
                column = self._add_column(key)
            if not column.segments or column.segments[-1][1] != segment:
                column.segments.append((len(column.bases), segment))
                column.sizes.append(0)
            column.sizes[-1] += body_bytes
            column.bases.append(base)
            column.counts.append(messages)
            column.positions.append(body_at)
            column.lengths.append(body_bytes)

    def patch_entry(self, head: Buffer, file: int, position: int) -> None:
        """Like `add_entry`, for an entry in a patch."""
        for key, base, messages, body_at, body_bytes in _batches_of(head, position, digests=True):
            locations = self._patched.get(key)
            if locations is None:
                # Even if all its bodies are compacted, an arrival hides the earlier ones.
                self.note_arrival(key)
                locations = self._patched[key] = []
            if not body_bytes:
                continue
            found = BatchLocation(Offset(base), messages, Location(file, body_at, body_bytes))
            at = bisect_left(locations, base, key=_FIRST)
            if at < len(locations) and locations[at].base_offset == base:
                locations[at] = found
            else:
                locations.insert(at, found)

    def drop(self, segment: int) -> None:
        """Remove all batches of a segment."""
        for column in self._columns.values():
            column.drop(*column.run(segment))

    def forget(self, start: tuple[int, int], stop: tuple[int, int]) -> None:
        """Remove the batches between two (segment, position) pairs."""
        for column in self._columns.values():
            column.drop(column.ordinal(*start), column.ordinal(*stop))

    def release(self, segment: int, position: int) -> None:
        """Remove the batches before a position."""
        emptied = []
        for key, column in self._columns.items():
            if not column.segments or (column.segments[0][1], column.positions[0]) < (
                segment,
                position,
            ):
                column.drop(0, column.ordinal(segment, position))
                emptied += [] if column.bases or key[2] else [key]
        for key in emptied:
            del self._columns[key]

    def runs_of(self, segment: int) -> list[BatchRun]:
        """The batches in a segment, excluding those in patches."""
        runs = []
        for (queue, partition, arrival), column in self._columns.items():
            low, high = column.run(segment)
            if low < high:
                run = BatchRun(
                    QueueId(queue),
                    Partition(partition),
                    column.bases[low:high],
                    column.counts[low:high],
                    column.positions[low:high],
                    column.lengths[low:high],
                    arrival,
                )
                runs.append(run)
        return runs

    def runs_in_patches(self) -> dict[int, list[BatchRun]]:
        """The batches in patches, by patch number."""
        found: dict[int, list[BatchRun]] = {}
        for (queue, partition, arrival), batches in self._patched.items():
            for patch, in_patch in groupby(batches, key=lambda batch: batch.location.segment):
                bases, counts, locations = zip(*in_patch, strict=True)
                run = BatchRun(
                    QueueId(queue),
                    Partition(partition),
                    array("Q", bases),
                    array("I", counts),
                    array("I", [location.position for location in locations]),
                    array("I", [location.length for location in locations]),
                    arrival,
                )
                found.setdefault(patch, []).append(run)
        return found

    def begin_of_newest(self, queue: QueueId, partition: Partition, newest_bytes: int) -> Offset:
        """The first offset of the newest batches that fit in `newest_bytes`; 0 if all fit."""
        column, patched = self._current(queue, partition)
        left, stop, patched_stop = newest_bytes, len(column.bases), len(patched)

        def fit(start: int, size: int) -> bool:
            """Take the batches from `start` on (`size` bytes, plus patched ones) if they fit."""
            nonlocal left, stop, patched_stop
            at = bisect_left(patched, column.bases[start], hi=patched_stop, key=_FIRST)
            size += sum([each.location.length for each in patched[at:patched_stop]])
            if size > left:
                return False
            left, stop, patched_stop = left - size, start, at
            return True

        # Take whole segments, then bisect one: there may be millions of small batches.
        runs = zip(reversed(column.segments), reversed(column.sizes), strict=True)
        low = next((first for (first, _), size in runs if not fit(first, size)), 0)
        while stop - low > 1:
            middle = (low + stop) // 2
            if not fit(middle, sum(column.lengths[middle:stop])):
                low = middle
        rest = slice(low, stop)  # At most one batch, and the patched ones around it.
        newest_first = merge(
            zip(column.bases[rest], column.counts[rest], column.lengths[rest], strict=True),
            (
                (at, count, location.length)
                for at, count, location in reversed(patched[:patched_stop])
            ),
            reverse=True,
        )
        for base, count, length in newest_first:
            left -= length
            if left < 0:
                return Offset(base + count)
        return Offset(0)

    def first_after(
        self,
        queue: QueueId,
        partition: Partition,
        index: Index,
        index_at: Callable[[Location], Index],
    ) -> Offset | None:
        """The first offset in the entries after `index`; `index_at` gives a batch's entry."""
        column, patched = self._current(queue, partition)
        ordinals = range(len(column.bases))
        at = bisect_right(ordinals, index, key=lambda ordinal: index_at(column.location(ordinal)))
        found = [column.bases[at]] if at < len(ordinals) else []
        at = bisect_right(patched, index, key=lambda each: index_at(each.location))
        found += [patched[at].base_offset] if at < len(patched) else []
        return Offset(min(found)) if found else None

    def extend(self, segment: int, run: BatchRun) -> None:
        """Append a whole run to its partition."""
        if not run.bases:
            return
        key = (run.queue, run.partition, run.arrival)
        column = self._columns.get(key)
        if column is None:
            column = self._add_column(key)
        if not column.segments or column.segments[-1][1] != segment:
            column.segments.append((len(column.bases), segment))
            column.sizes.append(0)
        column.sizes[-1] += sum(run.lengths)
        column.bases += run.bases
        column.counts += run.counts
        column.positions += run.positions
        column.lengths += run.lengths

    def forget_patched(self, is_void: Callable[[Location], bool]) -> None:
        """Remove the patched batches for whose location `is_void` is true."""
        for key, locations in self._patched.items():
            self._patched[key] = [found for found in locations if not is_void(found.location)]

    def truncate(self, segment: int, position: int) -> None:
        """Remove the batches at or after the position."""
        undone = []
        for key, column in self._columns.items():
            while column.reaches(segment, position):
                column.pop()
                if key[2] and not column.bases and key not in self._patched:
                    undone.append(key)
        if undone:
            for key in undone:
                del self._columns[key]
            self._arrivals.clear()
            for key in (*self._columns, *self._patched):
                self.note_arrival(key)

    def find(
        self, queue: QueueId, partition: Partition, start: Offset, stop: Offset, max_bytes: int
    ) -> list[BatchLocation]:
        """Batches that overlap [start, stop), in order, cut at max_bytes but at least one."""
        column, patched = self._current(queue, partition)
        found: list[BatchLocation] = []
        size = 0
        batch = _first_from(column, patched, start)
        while batch is not None and batch.base_offset < stop:
            size += batch.location.length
            if found and size > max_bytes:
                break
            found.append(batch)
            batch = _first_from(column, patched, Offset(batch.base_offset + batch.count))
        return found

    def around(
        self, queue: QueueId, partition: Partition, offset: Offset
    ) -> tuple[Location | None, Location | None]:
        """The locations of the last batch that starts before `offset` and the first from it on."""
        column, patched = self._current(queue, partition)
        after = _first_from(column, patched, offset)
        at = bisect_left(column.bases, offset) - 1
        before = [
            *([(column.bases[at], column.location(at))] if at >= 0 else []),
            *[(each.base_offset, each.location) for each in patched if each.base_offset < offset],
        ]
        return (
            max(before, key=_FIRST)[1] if before else None,
            None if after is None else after.location,
        )

    def bounds(self, queue: QueueId, partition: Partition) -> tuple[Offset, Offset] | None:
        """The first stored offset, and the one after the last; None if there is no batch."""
        column, patched = self._current(queue, partition)
        firsts, ends = list(column.bases[:1]), []
        if column.bases:
            ends.append(column.bases[-1] + column.counts[-1])
        if patched:
            firsts.append(patched[0].base_offset)
            ends.append(patched[-1].base_offset + patched[-1].count)
        return (Offset(min(firsts)), Offset(max(ends))) if firsts else None


_NO_COLUMN: Final = _Column()


def _first_from(
    column: _Column, patched: Sequence[BatchLocation], offset: Offset
) -> BatchLocation | None:
    """The batch that holds `offset`, or else the first one after it."""
    bases, counts = column.bases, column.counts
    ordinal = max(0, bisect_right(bases, offset) - 1)
    if ordinal < len(bases) and bases[ordinal] + counts[ordinal] <= offset:
        ordinal += 1
    found = None
    if ordinal < len(bases):
        found = BatchLocation(Offset(bases[ordinal]), counts[ordinal], column.location(ordinal))
    if patched:
        at = max(0, bisect_right(patched, offset, key=_FIRST) - 1)
        if patched[at].base_offset + patched[at].count <= offset:
            at += 1
        if at < len(patched) and (
            found is None or max(patched[at].base_offset, offset) <= max(found.base_offset, offset)
        ):
            return patched[at]
    return found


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
    return BatchRun(
        QueueId(queue), Partition(partition), bases, counts, positions, lengths, arrival
    )


def _batches_of(
    head: Buffer, position: int, *, digests: bool = False
) -> Iterator[tuple[_Key, int, int, int, int]]:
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


def stamped(header: bytes) -> tuple[QueueId, Partition, Offset, Offset] | None:
    """A publish header's queue, partition and half-open offset range; None for other commands."""
    if len(header) != STAMP_BYTES or header[0] != PUBLISH:
        return None
    _, _, _, queue, partition, messages, base = _STAMP.unpack(header)
    return QueueId(queue), Partition(partition), Offset(base), Offset(base + messages)


def arrival_of(stamp: bytes) -> int:
    """The arrival number in a publish header."""
    return int.from_bytes(stamp[2:4], "little") & MAX_ARRIVAL


def highest_arrival(entries: Sequence[Entry], queue: QueueId, partition: Partition) -> int:
    """The partition's highest arrival in entries that are not indexed yet."""
    keys = (found[0] for entry in entries for found in _batches_of(entry.vectors[0], 0))
    return max((key[2] for key in keys if key[2] and key[:2] == (queue, partition)), default=0)


def up_to_gap(locations: list[BatchLocation]) -> list[BatchLocation]:
    """The batches up to the first gap in offsets, where a batch may be lost."""
    for position in range(1, len(locations)):
        before = locations[position - 1]
        if locations[position].base_offset > before.base_offset + before.count:
            return locations[:position]
    return locations
