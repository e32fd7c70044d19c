"""Remembers the dedup ids that a partition has seen within `dedup_window`, so that a publish drops duplicates.

A message with a known id is a duplicate. It still gets an offset, because batches are stored whole, and is
discarded at once. The window starts at an id's first message, and duplicates do not extend it.

Ids and offsets are kept in pages in arrival order, and numbered. A linear hash table, which grows one bucket
at a time, indexes them. That takes about 35 bytes per id, a quarter of what a dict would. Its hash has a
seed that differs between processes, so that clients cannot choose colliding ids; no result depends on it.

Ids expire by advancing a number. Later publishes each remove a bounded part of them from the table.

From feature level 3, a snapshot includes a large table and its seed, because rebuilding it would dominate a
restart. Digests leave both out.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, pairwise, repeat
from struct import Struct, unpack
from typing import Any, Final
from weakref import WeakSet

import cbor2
from xxhash import xxh3_64_intdigest

from raftq.base.batch import NO_DEDUP
from raftq.broker.queue.structures import chunks
from raftq.broker.queue.structures.chunks import LazyChunks, SnapshotChunks, Steps, array_head, batches
from raftq.broker.queue.structures.ranges import RangeSet

_ID_BYTES: Final = len(NO_DEDUP)
_OFFSET: Final = Struct("<Q")
_BATCH: Final = Struct("<qq")
"""A batch's log time, and the serial number after its last new id."""
_SLOT: Final = Struct("<II")
"""The hash of an id, and its serial number modulo 2**32."""
_COUNTS: Final = Struct("<QQ")
"""The number of ids and of batches."""
_U32: Final = 0xFFFF_FFFF
_U64: Final = (1 << 64) - 1
_BUCKET_SLOTS: Final = 32
"""The table grows when its buckets hold more on average."""
_SWEPT_IDS: Final = 1_024
"""A publish removes this many expired ids from the table, plus twice as many as it has messages."""
_STORED_TABLE_IDS: Final = 65_536
"""The table of fewer ids is rebuilt instead of stored."""
_CHUNK_BUCKETS: Final = 128


class RecordPages:
    """Records numbered from 0. They never change, so a snapshot can share the pages.

    The index of dedup ids (`state.dedup`) keeps its ids, offsets and times in these.
    """

    __slots__ = ("_first_page", "_pages", "_per_page", "_width", "end")

    def __init__(self, width: int) -> None:
        self._width = width
        self._per_page = chunks.CHUNK_BYTES // width
        self._pages = [bytearray()]
        self._first_page = 0
        """The number of pages that `forget_below` has freed."""
        self.end = 0
        """The number of the next record."""

    def extend(self, records: bytes | bytearray) -> None:
        page_bytes = self._per_page * self._width
        last_page = self._pages[-1]
        free_bytes = page_bytes - len(last_page)
        last_page += records[:free_bytes]
        for at in range(free_bytes, len(records) + 1, page_bytes):
            self._pages.append(bytearray(records[at : at + page_bytes]))
        self.end += len(records) // self._width

    def __getitem__(self, number: int) -> bytearray:
        page, at = divmod(number, self._per_page)
        return self._pages[page - self._first_page][at * self._width : (at + 1) * self._width]

    def forget_below(self, number: int) -> None:
        """Free the pages before the one of this record."""
        page = number // self._per_page
        del self._pages[: page - self._first_page]
        self._first_page = page

    def between(self, start: int, stop: int) -> LazyChunks:
        """The records [start, stop), a page at a time. They stay readable after `forget_below`."""
        per_page = self._per_page
        width = self._width
        first = start // per_page
        pages = self._pages[first - self._first_page : -(-stop // per_page) - self._first_page]

        def produce() -> Iterator[bytes]:
            for number, page in enumerate(pages, first):
                base = number * per_page
                yield bytes(page[max(start - base, 0) * width : (stop - base) * width])

        return LazyChunks(len(pages), produce)


def _split(records: bytes, width: int) -> tuple[bytes, ...]:
    return unpack(f"{width}s" * (len(records) // width), records)


class _CapturedTable:
    """The hash table as a snapshot stores it: the slots of the ids [first, end), renumbered from 0."""

    def __init__(self, buckets: list[bytearray], seed: int, first: int, end: int) -> None:
        self._buckets, self._seed, self._first, self._count = buckets, seed, first, end - first
        self._groups = range(0, len(buckets), _CHUNK_BUCKETS)

    def __len__(self) -> int:
        return 1 + len(self._groups)

    def __iter__(self) -> Iterator[bytes]:
        yield cbor2.dumps(self._seed)
        for at in self._groups:
            buckets = list(map(self._live, self._buckets[at : at + _CHUNK_BUCKETS]))
            slots = array("I", b"".join(buckets))
            if first := self._first:
                slots[1::2] = array("I", [serial - first & _U32 for serial in slots[1::2]])
            yield cbor2.dumps((list(map(len, buckets)), slots.tobytes()))

    def _position(self, serial: int) -> int:
        """Return a serial number's distance from the first id, modulo 2**32. It is negative for an expired id."""
        return (serial - self._first + (1 << 31) & _U32) - (1 << 31)

    def _live(self, bucket: bytearray) -> bytearray:
        serials, position = array("I", bucket)[1::2], self._position
        if not serials or 0 <= position(serials[0]) <= position(serials[-1]) < self._count:
            return bucket
        start, stop = (bisect_left(serials, bound, key=position) for bound in (0, self._count))
        return bucket[start * _SLOT.size : stop * _SLOT.size]


class DedupIndex:
    """Maps each dedup id to the offset of its first message."""

    __slots__ = (
        "_batches",
        "_buckets",
        "_captures",
        "_first",
        "_first_batch",
        "_ids",
        "_indexed",
        "_mask",
        "_offsets",
        "_seed",
    )

    def __init__(self) -> None:
        self._seed = hash(b"dedup") & _U64
        self._captures: WeakSet[_CapturedTable] | None = None
        """The tables of snapshots in progress. While there is one, buckets only grow or are replaced."""
        self._clear()

    def _clear(self) -> None:
        self._ids = RecordPages(_ID_BYTES)
        self._offsets = RecordPages(_OFFSET.size)
        self._batches = RecordPages(_BATCH.size)
        self._first = self._first_batch = 0
        """The serial numbers of the oldest id and batch that have not expired."""
        self._indexed = 0
        """The serial number of the oldest id in the table."""
        self._buckets = [bytearray()]
        """Each bucket is a run of `_SLOT` records, oldest first."""
        self._mask = 0
        """The bits of a hash that select its bucket. One bit fewer is used if that bucket does not exist yet."""

    def __len__(self) -> int:
        return self._ids.end - self._first

    def stored_bytes(self, after: int = -1) -> int:
        """Roughly the size in a snapshot of the ids that arrived after this log time."""
        end = self._batches.end
        batch = bisect_right(range(end), after, self._first_batch, key=self._time_of)
        ids = self._ids.end - (self._end_of(batch - 1) if batch > self._first_batch else self._first)
        return ids * (_ID_BYTES + _OFFSET.size + _SLOT.size) + (end - batch) * _BATCH.size

    def publish(self, ids: memoryview, base_offset: int, *, now: int, window: int) -> tuple[tuple[int, int], ...]:
        """Record a batch's column of ids; return (position, offset of the original) of each duplicate."""
        column = _split(bytes(ids), _ID_BYTES)
        self._expire(now - window)
        if self._indexed < self._first and not self._captures:
            self._sweep(_SWEPT_IDS + 2 * len(column))
        while self._ids.end - self._indexed + len(column) > _BUCKET_SLOTS * len(self._buckets):
            self._split_bucket()
        serial, repeated = self._ids.end, []
        new: dict[bytes, int] = {}
        for position, known in enumerate(column):
            if known == NO_DEDUP:
                continue
            hashed = xxh3_64_intdigest(known, self._seed) & _U32
            bucket, slot = self._bucket(hashed), _SLOT.pack(hashed, serial & _U32)
            if bucket.find(slot[:4]) >= 0:
                offset = new[known] if known in new else self._offset_of(known)
                if offset is not None:
                    repeated.append((position, offset))
                    continue
            bucket += slot
            new[known] = base_offset + position
            serial += 1
        if new:
            self._append(now, b"".join(new), new.values())
        return tuple(repeated)

    def repeated(self, ids: memoryview, base_offset: int) -> tuple[tuple[int, int], ...]:
        """The result that `publish` had for this column, limited to the ids that are still known."""
        found = []
        for position, known in enumerate(_split(bytes(ids), _ID_BYTES)):
            offset = self._offset_of(known)
            if offset is not None and offset != base_offset + position:
                found.append((position, offset))
        return tuple(found)

    def find(self, known: bytes, *, now: int, window: int) -> int | None:
        """The offset of the original that `publish` would name at `now`. It changes nothing."""
        if (serial := self._serial_of(known)) is None:
            return None
        batches = range(self._batches.end)
        batch = bisect_right(batches, serial, self._first_batch, key=self._end_of)
        return self._offset_of(known) if self._time_of(batch) > now - window else None

    def first_offset(self, *, default: int) -> int:
        """The offset of the oldest id's message."""
        return self._offset_at(self._first) if self else default

    def offsets_between(self, start: int, stop: int) -> "array[int]":
        """The ascending offsets in [start, stop) of the ids' first messages."""
        serials = range(self._ids.end)
        low, high = (bisect_left(serials, each, self._first, key=self._offset_at) for each in (start, stop))
        return array("Q", b"".join(self._offsets.between(low, high)))

    def entries(self) -> Iterator[tuple[bytes, int, int]]:
        """Yield each id with the offset and the log time of its first message, oldest first."""
        start = self._first
        for batch in range(self._first_batch, self._batches.end):
            stop = self._end_of(batch)
            for serial in range(start, stop):
                [offset] = _OFFSET.unpack(self._offsets[serial])
                yield bytes(self._ids[serial]), offset, self._time_of(batch)
            start = stop

    def without(self, offsets: RangeSet) -> "DedupIndex":
        """Return a copy that lacks the ids of the messages at these offsets."""
        copy = DedupIndex()
        start = self._first
        for batch in range(self._first_batch, self._batches.end):
            stop = self._end_of(batch)
            kept: dict[int, bytearray] = {}
            for serial in range(start, stop):
                [offset] = _OFFSET.unpack(self._offsets[serial])
                if not offsets.overlaps(offset, offset + 1):
                    kept[offset] = self._ids[serial]
            if kept:
                copy._append(self._time_of(batch), b"".join(kept.values()), kept)
            start = stop
        chunks.run(copy._build_table())
        return copy

    def _append(self, time: int, ids: bytes, offsets: Iterable[int]) -> None:
        self._ids.extend(ids)
        self._offsets.extend(array("Q", offsets).tobytes())
        self._batches.extend(_BATCH.pack(time, self._ids.end))

    def _bucket(self, hashed: int) -> bytearray:
        number = hashed & self._mask
        return self._buckets[number if number < len(self._buckets) else number & self._mask >> 1]

    def _split_bucket(self) -> None:
        """Add one bucket, and move to it the slots of the bucket whose number lacks its highest bit."""
        new = len(self._buckets)
        self._mask = mask = (1 << new.bit_length()) - 1
        old = new & mask >> 1
        slots = array("Q", self._buckets[old]).tolist()
        self._buckets[old] = bytearray(array("Q", [each for each in slots if each & mask == old]))
        self._buckets.append(bytearray(array("Q", [each for each in slots if each & mask == new])))

    def _offset_of(self, known: bytes) -> int | None:
        serial = self._serial_of(known)
        return None if serial is None else self._offset_at(serial)

    def _offset_at(self, serial: int) -> int:
        return int(_OFFSET.unpack(self._offsets[serial])[0])

    def _serial_of(self, known: bytes) -> int | None:
        wanted = xxh3_64_intdigest(known, self._seed) & _U32
        for hashed, serial in _SLOT.iter_unpack(self._bucket(wanted)):
            if hashed == wanted:
                at = self._first + (serial - self._first & _U32)
                if at < self._ids.end and self._ids[at] == known:
                    return int(at)
        return None

    def _end_of(self, batch: int) -> int:
        return int(_BATCH.unpack(self._batches[batch])[1])

    def _time_of(self, batch: int) -> int:
        return int(_BATCH.unpack(self._batches[batch])[0])

    def _expire(self, time: int) -> None:
        """Forget the batches up to `time`."""
        first, end = self._first_batch, self._batches.end
        if first == end or self._time_of(first) > time:
            return
        first += 1
        if first < end and self._time_of(first) <= time:
            first = bisect_right(range(end), time, first, key=self._time_of)
        if first == end:
            self._clear()
            return
        self._first, self._first_batch = _BATCH.unpack(self._batches[first - 1])[1], first
        self._batches.forget_below(first)
        self._offsets.forget_below(self._first)

    def _sweep(self, most: int) -> None:
        """Remove expired ids from the table. Each is the first of its bucket by then."""
        stop = min(self._first, self._indexed + most)
        for part in self._ids.between(self._indexed, stop):
            for known in _split(part, _ID_BYTES):
                del self._bucket(xxh3_64_intdigest(known, self._seed) & _U32)[: _SLOT.size]
        self._indexed = stop
        self._ids.forget_below(stop)

    # --- Snapshots ----------------------------------------------------------------------------

    def encoded(self) -> SnapshotChunks:
        """Freeze the index for a snapshot: counts, ids, offsets and batches, numbered from 0, and a large table."""
        first, end, batch_count = self._first, self._ids.end, self._batches.end - self._first_batch
        counts = _COUNTS.pack(end - first, batch_count)
        ids, offsets = self._ids.between(first, end), self._offsets.between(first, end)
        times = self._batches.between(self._first_batch, self._batches.end)

        def renumbered() -> Iterator[bytes]:
            for part in times:
                numbers = array("q", part)
                numbers[1::2] = array("q", [serial - first for serial in numbers[1::2]])
                yield numbers.tobytes()

        def inline(_: Sequence[bytes]) -> Iterator[bytes]:
            yield array_head(batch_count)
            yield from _rows(renumbered(), iter(ids), iter(offsets))

        def canonical(_: Sequence[bytes] = ()) -> Iterator[bytes]:
            return chain((counts,), ids, offsets, renumbered())

        table = self._capture_table() if len(self) >= _STORED_TABLE_IDS else ()
        count = 1 + len(ids) + len(offsets) + len(times) + len(table)
        return SnapshotChunks(LazyChunks(count, lambda: chain(canonical(), table)), inline, canonical)

    def _capture_table(self) -> _CapturedTable:
        table = _CapturedTable(self._buckets.copy(), self._seed, self._first, self._ids.end)
        self._captures = self._captures or WeakSet()
        self._captures.add(table)
        return table

    def restore(self, stored: SnapshotChunks | Iterable[Any]) -> Steps:
        """Load the result of `encoded` into an empty index."""
        if isinstance(stored, SnapshotChunks):
            parts = iter(stored.parts)
            ids, times = _COUNTS.unpack(next(parts))
            for pages, count in (self._ids, ids), (self._offsets, ids), (self._batches, times):
                while pages.end < count:
                    pages.extend(next(parts))
                    yield
            if seed := next(parts, None):
                yield from self._read_table(cbor2.loads(seed), parts)
                return
        else:
            pause_at = chunks.BATCH_ROWS
            for row in stored:
                self._append(*row)
                if self._ids.end >= pause_at:
                    pause_at = self._ids.end + chunks.BATCH_ROWS
                    yield
        yield from self._build_table()

    def _read_table(self, seed: int, parts: Iterator[bytes]) -> Steps:
        self._seed, self._buckets = seed, []
        for lengths, slots in map(cbor2.loads, parts):
            group, bounds = bytearray(slots), pairwise(accumulate(lengths, initial=0))
            self._buckets += [group[start:stop] for start, stop in bounds]
            yield
        self._mask = (1 << (len(self._buckets) - 1).bit_length()) - 1

    def _build_table(self) -> Steps:
        mask = self._mask = (1 << (len(self) // _BUCKET_SLOTS).bit_length()) - 1
        buckets = self._buckets
        while len(buckets) <= mask:
            buckets += map(bytearray, repeat(0, min(mask + 1 - len(buckets), chunks.BATCH_ROWS)))
            yield
        ids = chain.from_iterable(_split(part, _ID_BYTES) for part in self._ids.between(0, len(self)))
        for some in batches(enumerate(ids)):
            for serial, known in some:
                hashed = xxh3_64_intdigest(known, self._seed) & _U32
                buckets[hashed & mask] += _SLOT.pack(hashed, serial)
            yield


def _rows(times: Iterator[bytes], ids: Iterator[bytes], offsets: Iterator[bytes]) -> Iterator[bytes]:
    """The CBOR of [time, ids, offsets] for each batch, in pieces of bounded size."""
    unread_ids, unread_offsets, piece = bytearray(), bytearray(), bytearray()
    start = 0
    for time, stop in chain.from_iterable(map(_BATCH.iter_unpack, times)):
        column = _take(unread_ids, ids, (stop - start) * _ID_BYTES)
        numbers = array("Q", _take(unread_offsets, offsets, (stop - start) * _OFFSET.size))
        piece += cbor2.dumps([time, column, numbers.tolist()])
        start = stop
        if len(piece) >= chunks.BATCH_ROWS * _ID_BYTES:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece)


def _take(unread: bytearray, parts: Iterator[bytes], size: int) -> bytes:
    while len(unread) < size:
        unread += next(parts)
    taken = bytes(unread[:size])
    del unread[:size]
    return taken
