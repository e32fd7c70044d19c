"""A sorted set of rows in immutable, compressed chunks. An operation touches only the chunks of its rows.

It lets a subscription keep millions of retries, dead letters or timers in memory, and snapshot them without a
copy. `IntegerRows` packs tuples of unsigned integers into such rows, for schedules and for indexes of deliveries.
`spans` defines another row format.

A row is a pair of byte strings, (numbers, text). The numbers begin with a unique key of a fixed length; pack
them big-endian and in fixed widths, because a chunk stores only the byte columns that vary. The text may be
empty, and a chunk stores equal texts once. A row of a few offsets and timestamps takes about ten bytes.

Rules:
1. Compressing a chunk for every change would be slow, so a chunk lists its latest changes beside its packed
   rows. The first and the last chunk, where a queue does most of its work, may list more.
2. Consecutive additions, or removals, are buffered until the set is read, and then applied by chunk.
3. A change replaces chunks and never modifies one, so `copy` and snapshots share them.
4. Where chunks end and how they are compressed is not part of the state. Compare `digest`, which depends only
   on the rows.
"""

import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from functools import cache, lru_cache
from heapq import merge
from itertools import chain, filterfalse, islice, repeat, starmap, takewhile
from operator import add, itemgetter
from struct import Struct, pack, unpack_from
from typing import Any, Final, Self

import cbor2
from xxhash import xxh3_64_intdigest

from raftq.broker.queue.structures.chunks import LazyChunks, SnapshotChunks, Steps, array_head, as_array, encode_rows

Row = tuple[bytes, bytes]
"""(numbers, text). It is a plain tuple, because a named one is several times slower to create."""
NUMBERS: Final = 0
TEXT: Final = 1
"""The positions of a row's two fields."""

CHUNK_ROWS = 256
"""Rows in a typical chunk. One with half as many more is split."""
_CHUNK_TEXT_BYTES: Final = 64 * 1024
"""Bytes of distinct texts in a typical chunk, at most."""
_CHANGES_SHARE: Final = 8
"""An inner chunk is packed again when it lists a change for one in this many of its rows."""
_KEYS_PER_ROW: Final = 4
"""This many removed keys count as one change, because they take less memory than added rows."""
_DIGEST_MASK: Final = (1 << 64) - 1
_numbers_of: Final = itemgetter(NUMBERS)
_text_of: Final = itemgetter(TEXT)
_HEAD: Final = Struct(">IHHIB")
"""A packed chunk's head: its rows, their width, twice its varying columns, the bytes of those, and flags."""
_COLUMNS_ZIPPED: Final = 1
_REST_ZIPPED: Final = 2
"""The flags say whether zlib has compressed the varying columns, and the lengths and texts."""
_RAW_COLUMNS: Final = 16
"""So few varying columns are mostly noise, and zlib would make random access several times slower."""
_SPLIT_ROWS: Final = 64
"""`_split` pads to a multiple of this many pieces, so that few formats are compiled."""
_SAMPLED: Final = 64
"""`stored_bytes` measures at most this many chunks."""
_PLAIN: Final = (None, (b"",), None)
"""The lengths and texts of rows that have one width and no text."""


RowChunk = tuple[int, bytes, tuple[Row, ...], bytes]
"""(size, packed, added, removed): the rows of `packed` whose keys are not in `removed`, and those of `added`.

`added` ascends, and `removed` is the keys joined. Scattered changes each replace a chunk, and a plain tuple is
several times cheaper to create than a named one.
"""
_EMPTY: Final[RowChunk] = (0, b"", (), b"")

Integers = tuple[int, ...]

_NUMBERS: Final = itemgetter(0)
"""Selects the packed integers of a `Row`, whose text is always empty here."""
_START: Final = 0
_LENGTH: Final = 1
"""The columns that `overlapping` reads."""


def _pack(numbers: list[bytes], texts: list[bytes]) -> RowChunk:
    """Compress ascending rows into a chunk: the first row as a template, the byte columns that vary, and the texts.

    For example, the rows `00 01 07`, `00 02 07` and `00 05 07` are stored as the template `00 01 07` and the one
    column `01 02 05`, which belongs at position 1. Equal columns are stored once.
    """
    size = len(numbers)
    table = b"".join(numbers)
    width = max(set(map(len, numbers)))
    lengths = None  # Stored only if the rows differ in length.
    if len(table) != size * width:
        lengths = list(map(len, numbers))
        table = b"".join([each.ljust(width, b"\0") for each in numbers])
    columns: dict[bytes, int] = {}  # The distinct varying columns, numbered.
    layout: list[int] = []  # For each varying column: its position in a row, then its number.
    for at in range(width):
        column = table[at::width]
        if column != column[:1] * size:
            layout += at, columns.setdefault(column, len(columns))
    first_text = texts[0]
    # (lengths, distinct texts, which of them each row has)
    rest: tuple[Any, ...] = (lengths, (first_text,), None)
    if texts.count(first_text) < size:
        distinct = {text: at for at, text in enumerate(dict.fromkeys(texts))}
        text_numbers = None if len(distinct) == size else list(map(distinct.get, texts))
        rest = (lengths, list(distinct), text_numbers)
    varying = b"".join(columns)
    encoded_rest = b"" if rest == _PLAIN else cbor2.dumps(rest)
    flags = 0
    if len(columns) > _RAW_COLUMNS:
        varying = zlib.compress(varying, 1)
        flags = _COLUMNS_ZIPPED
    if len(encoded_rest) > size:
        encoded_rest = zlib.compress(encoded_rest, 1)
        flags = flags | _REST_ZIPPED
    head = _HEAD.pack(size, width, len(layout), len(varying), flags)
    parts = (head, table[:width], pack(f">{len(layout)}H", *layout), varying, encoded_rest)
    return size, b"".join(parts), (), b""


@lru_cache(maxsize=16)
def _read_rest(encoded_rest: bytes) -> tuple[Any, ...]:
    """Decode a chunk's lengths and texts. The result is cached, because many chunks have the same."""
    return tuple(cbor2.loads(encoded_rest)) if encoded_rest else _PLAIN


@lru_cache(maxsize=32)
def _splitter(width: int, count: int) -> Struct:
    return Struct(f"{width}s" * count)


def _split(joined: bytes, width: int) -> tuple[bytes, ...]:
    """Split bytes into pieces of `width`. This is several times faster than slicing."""
    count = len(joined) // width
    padded = count + -count % _SPLIT_ROWS
    return _splitter(width, padded).unpack(joined.ljust(padded * width))[:count]


class _Unpacked:
    """A decompressed chunk. Reading one row does not decode the others."""

    __slots__ = ("_lengths", "_table", "_texts", "_width", "size")

    def __init__(self, packed: bytes) -> None:
        size, width, count, length, flags = _HEAD.unpack_from(packed)
        self.size: int = size
        self._width: int = width
        start = _HEAD.size + width
        table = bytearray(packed[_HEAD.size : start]) * size
        layout = iter(unpack_from(f">{count}H", packed, start))
        start += 2 * count
        varying = packed[start : start + length]
        encoded_rest = packed[start + length :]
        columns = bytearray(zlib.decompress(varying) if flags & _COLUMNS_ZIPPED else varying)
        for at, column in zip(layout, layout, strict=True):
            table[at::width] = columns[column * size : (column + 1) * size]
        self._table = bytes(table)
        """The numbers of all rows, each padded to `_width`."""
        rest = cbor2.loads(zlib.decompress(encoded_rest)) if flags & _REST_ZIPPED else _read_rest(encoded_rest)
        lengths, texts, text_numbers = rest
        self._lengths: list[int] | None = lengths
        """The length of each row's numbers; None if all have `_width`."""
        self._texts: Sequence[bytes] = (
            list(map(texts.__getitem__, text_numbers)) if text_numbers else texts * (size // len(texts))
        )

    def position(self, key: bytes) -> int:
        """The number of rows below `key`."""
        table = self._table
        length = len(key)
        starts = range(0, len(table), self._width)
        return bisect_left(starts, key, key=lambda at: table[at : at + length])

    def row(self, at: int) -> Row:
        start = at * self._width
        length = self._lengths[at] if self._lengths else self._width
        return self._table[start : start + length], self._texts[at]

    def since(self, at: int) -> Iterator[Row]:
        """The rows from a position on, split on demand."""
        table = memoryview(self._table)[at * self._width :]
        numbers: Iterator[bytes] = map(_numbers_of, _splitter(self._width, 1).iter_unpack(table))
        if self._lengths:
            numbers = (each[:end] for each, end in zip(numbers, self._lengths[at:], strict=True))
        return zip(numbers, self._texts[at:], strict=True)

    def columns(self) -> tuple[list[bytes], list[bytes]]:
        """The numbers and the texts of all rows."""
        numbers = list(_split(self._table, self._width))
        if self._lengths:
            numbers = [each[:length] for each, length in zip(numbers, self._lengths, strict=True)]
        return numbers, list(self._texts)


_unpacked: Final = lru_cache(maxsize=16)(_Unpacked)


def _hash(rows: Iterable[Row]) -> int:
    """Sum the rows' hashes. A sum ignores order, so a digest is updated by adding and subtracting."""
    return sum(map(xxh3_64_intdigest, starmap(add, rows)))


def _with(chunk: RowChunk, rows: tuple[Row, ...]) -> RowChunk:
    """Return the chunk with these ascending rows listed as added."""
    size, packed, added, removed = chunk
    if len(rows) == 1:
        at = bisect_left(added, rows[0])
        return size + 1, packed, added[:at] + rows + added[at:], removed
    return size + len(rows), packed, tuple(sorted(added + rows, key=_numbers_of)), removed


_NO_ROWS: Final = SnapshotChunks((), as_array(0), lambda _: (cbor2.dumps((0, 0)),))
"""An empty set, as `encoded` would build it. Most sets in a snapshot are empty."""


class PackedRows:
    """Rows with distinct keys, in ascending order. A search key may be a prefix of a key."""

    __slots__ = ("_bounds", "_buffer", "_chunks", "_digest", "_first", "_is_adding", "_key_bytes", "_length")

    def __init__(self, key_bytes: int) -> None:
        self._key_bytes = key_bytes
        self._chunks = [_EMPTY]
        """Only a sole chunk can be empty."""
        self._bounds: list[bytes] = []
        """`_bounds[n]` separates chunk n from chunk n + 1: lower keys belong in the former."""
        self._length = 0
        """The number of rows, as it will be once the buffer is applied."""
        self._digest = 0
        """`_hash` of the rows in the chunks."""
        self._first: Row | None = None
        """The cached lowest row; None if it is unknown."""
        self._buffer: list[Row] = []
        """Changes that `_flush` has yet to apply to the chunks (rule 2)."""
        self._is_adding = True
        """Whether the buffered rows are to be added, or else removed."""

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Row]:
        return self.since(b"")

    @property
    def digest(self) -> int:
        """A 64-bit hash of the rows."""
        self._flush()
        return self._digest & _DIGEST_MASK

    def copy(self) -> Self:
        """An independent set that shares the chunks."""
        self._flush()
        twin = copy(self)
        twin._buffer = []  # noqa: SLF001
        twin._chunks = self._chunks.copy()  # noqa: SLF001
        twin._bounds = self._bounds.copy()  # noqa: SLF001
        return twin

    def first(self) -> Row:
        """Return the lowest row. The set must not be empty."""
        if self._first is None:
            self._flush()
            self._first = next(self._rows(self._chunks[0]))
        return self._first

    def since(self, key: bytes) -> Iterator[Row]:
        """The rows from `key` on, decoded on demand. Do not change the set while iterating."""
        self._flush()
        chunks = self._chunks
        first = bisect_right(self._bounds, key)
        later = (self._all(chunks[at]) for at in range(first + 1, len(chunks)))
        return chain(self._rows(chunks[first], key), chain.from_iterable(later))

    def find(self, keys: Iterable[bytes]) -> list[Row]:
        """The row that starts with each key, if there is one. There must not be several."""
        self._flush()
        found = []
        chunks = self._chunks
        bounds = self._bounds
        at = 0
        for key in keys:
            _, packed, added, removed = chunks[bisect_right(bounds, key)]
            position = bisect_left(added, (key,))
            row = added[position] if position < len(added) else None
            if packed and not (row and row[NUMBERS].startswith(key)):
                unpacked = _unpacked(packed)
                # Keys often follow each other, so try the row after the last one found.
                at = (at + 1) % unpacked.size
                row = unpacked.row(at)
                if not row[NUMBERS].startswith(key):
                    at = unpacked.position(key) % unpacked.size
                    row = unpacked.row(at)
                whole_key = row[NUMBERS][: self._key_bytes]
                # The first test is quick, but can match across two removed keys.
                if whole_key in removed and whole_key in _split(removed, self._key_bytes):
                    row = None
            if len(key) < self._key_bytes and not (row and row[NUMBERS].startswith(key)):
                row = next(self.since(key), None)  # A prefix may point to the chunk before its row.
            if row and row[NUMBERS].startswith(key):
                found.append(row)
        return found

    def before(self, key: bytes) -> Row | None:
        """The last row below `key`."""
        self._flush()
        at = bisect_left(self._bounds, key)
        found = self._last(self._chunks[at], key)
        return self._last(self._chunks[at - 1], key) if found is None and at else found

    @property
    def buffer_room(self) -> int:
        """How many more rows can be added until the buffer is full, and is applied to the chunks."""
        return CHUNK_ROWS - len(self._buffer) if self._is_adding else CHUNK_ROWS

    def add(self, rows: Iterable[Row]) -> None:
        """Add rows whose keys are new."""
        if rows := list(rows):
            if not self._is_adding:
                self._flush()
                self._is_adding = True
            if not self._length:
                self._first = min(rows)
            elif self._first is not None:
                self._first = min(self._first, min(rows, key=_numbers_of))
            self._length += len(rows)
            self._buffer += rows
            if len(self._buffer) >= CHUNK_ROWS:
                self._flush()

    def discard(self, rows: Iterable[Row]) -> None:
        """Remove rows that are in the set. This does not have to decompress their chunks."""
        if rows := list(rows):
            if self._is_adding:
                self._flush()
                self._is_adding = False
            if self._first in rows:
                self._first = None
            self._length -= len(rows)
            self._buffer += rows
            if len(self._buffer) >= CHUNK_ROWS or not self._length:
                self._flush()

    def _flush(self) -> None:
        """Apply the buffer, a chunk at a time. Chunks may be split or merged on the way."""
        rows = self._buffer
        if not rows:
            return
        self._buffer = []
        rows.sort(key=_numbers_of)
        self._digest += _hash(rows) if self._is_adding else -_hash(rows)
        change = _with if self._is_adding else self._without
        chunks = self._chunks
        bounds = self._bounds
        numbers = list(map(_numbers_of, rows))
        change_bytes = _KEYS_PER_ROW * self._key_bytes
        ascending = tuple(rows)
        start = 0
        count = len(rows)
        while start < count:
            at = bisect_right(bounds, numbers[start])
            stop = start + 1
            is_last = at == len(bounds)
            if is_last:
                stop = count
            elif stop < count and numbers[stop] < bounds[at]:
                stop = bisect_left(numbers, bounds[at], stop)
            chunks[at] = change(chunks[at], ascending[start:stop])
            size, _, added, removed = chunks[at]
            changes = len(added) + len(removed) // change_bytes
            if is_last or not at or not size or changes > size // _CHANGES_SHARE:
                self._tidy(at)
            start = stop

    def _without(self, chunk: RowChunk, rows: tuple[Row, ...]) -> RowChunk:
        """Return the chunk without these ascending rows. Packed ones are only listed as removed."""
        size, packed, added, removed = chunk
        count = len(rows)
        length = self._key_bytes
        if count == size:
            return _EMPTY
        if added:
            position = bisect_left(added, rows[0])
            if added[position : position + count] == rows:
                return size - count, packed, added[:position] + added[position + count :], removed
            if count > 1:
                listed = frozenset(added)
                gone = frozenset(rows)
                rows = tuple(filterfalse(listed.__contains__, rows))
                added = tuple(filterfalse(gone.__contains__, added))
        assert packed or not rows, "only members are removed"
        for numbers, _ in rows:
            removed += numbers[:length]
        return size - count, packed, added, removed

    def remove(self, most: int, low: bytes = b"", high: bytes | None = None) -> list[Row]:
        """Remove and return the first `most` rows in [low, high)."""
        found = self.since(low)
        rows = list(islice(found if high is None else takewhile((high,).__gt__, found), most))
        self.discard(rows)
        return rows

    def _rows(self, chunk: RowChunk, key: bytes = b"") -> Iterator[Row]:
        """Iterate over a chunk's rows from `key` on."""
        _, packed, added, _ = chunk
        if key:
            added = added[bisect_left(added, (key,)) :]
        if not packed:
            return iter(added)
        unpacked = _unpacked(packed)
        rows = self._kept(chunk, unpacked.since(unpacked.position(key) if key else 0))
        return merge(rows, added) if added else rows

    def _last(self, chunk: RowChunk, key: bytes) -> Row | None:
        """Return a chunk's last row below `key`."""
        _, packed, added, _ = chunk
        position = bisect_left(added, (key,))
        found = list(added[max(position - 1, 0) : position])
        if packed:
            unpacked = _unpacked(packed)
            below = map(unpacked.row, range(unpacked.position(key) - 1, -1, -1))
            found += islice(self._kept(chunk, below), 1)
        return max(found, default=None)

    def _kept(self, chunk: RowChunk, rows: Iterator[Row]) -> Iterator[Row]:
        """Filter out the packed rows that the chunk lists as removed."""
        _, _, _, removed = chunk
        if not removed:
            return rows
        gone = frozenset(_split(removed, self._key_bytes))
        length = self._key_bytes
        return (row for row in rows if row[NUMBERS][:length] not in gone)

    def _columns(self, chunk: RowChunk) -> tuple[list[bytes], list[bytes]]:
        """The numbers and the texts of a chunk's rows, ascending. They are cheaper to sort and pack than rows."""
        _, packed, added, removed = chunk
        numbers, texts = _unpacked(packed).columns() if packed else ([], [])
        for key in _split(removed, self._key_bytes):
            at = bisect_left(numbers, key)
            del numbers[at], texts[at]
        if added:
            numbers += map(_numbers_of, added)
            texts += map(_text_of, added)
            if texts.count(texts[0]) < len(texts):
                order = sorted(range(len(numbers)), key=numbers.__getitem__)
                return [numbers[at] for at in order], [texts[at] for at in order]
            numbers.sort()
        return numbers, texts

    def _all(self, chunk: RowChunk) -> Iterator[Row]:
        """Iterate over all rows of a chunk. For a reader of many, one sort is cheaper than the merge of `_rows`."""
        _, packed, added, _ = chunk
        return zip(*self._columns(chunk), strict=True) if packed and added else self._rows(chunk)

    def _tidy(self, at: int) -> None:
        """Delete an empty chunk, or pack one with too many changes. The first and the last may have more."""
        chunks = self._chunks
        bounds = self._bounds
        size, _, added, removed = chunks[at]
        if not size:
            if bounds:
                del chunks[at], bounds[max(at - 1, 0)]
            return
        if at == 0 and removed:
            added = tuple(zip(*self._columns(chunks[0]), strict=True))
            removed = b""
            chunks[0] = size, b"", added, removed
        changes = len(added) + len(removed) // self._key_bytes
        if 0 < at < len(bounds) or changes > CHUNK_ROWS + CHUNK_ROWS // 2:
            self._repack(at)

    def _repack(self, at: int) -> None:
        """Pack a chunk with its changes. A large one is split, and a small one is merged with the next."""
        chunks = self._chunks
        bounds = self._bounds
        stop = at + 1
        numbers, texts = self._columns(chunks[at])
        if len(numbers) < CHUNK_ROWS // 4 and at < len(bounds):
            next_numbers, next_texts = self._columns(chunks[stop])
            numbers = numbers + next_numbers
            texts = texts + next_texts
            stop += 1
        size = len(numbers)
        text_bytes = sum(map(len, dict.fromkeys(texts)))
        pieces = max((size + CHUNK_ROWS // 2) // CHUNK_ROWS, text_bytes // _CHUNK_TEXT_BYTES, 1)
        step = -(-size // pieces)
        chunks[at:stop] = [_pack(numbers[low : low + step], texts[low : low + step]) for low in range(0, size, step)]
        bounds[at : stop - 1] = [first[: self._key_bytes] for first in numbers[step::step]]

    @property
    def stored_bytes(self) -> int:
        """The set's approximate size in a snapshot, from a sample of the chunks."""
        if not self._length:
            return 0
        buffered = self._buffer if self._is_adding else []
        size = 0
        rows = 0
        for count, packed, added, removed in self._chunks[:: len(self._chunks) // _SAMPLED + 1]:
            rows += count
            size += len(packed) + len(removed) + sum(map(len, chain.from_iterable(added)))
        size = size * (self._length - len(buffered)) // max(rows, 1)
        return size + sum(map(len, chain.from_iterable(buffered)))

    def encoded(self, values: Callable[[Self], Iterable[Any]]) -> SnapshotChunks:
        """Freeze the set for a snapshot. Below feature level 3 it is stored as `values(copy)`, a value for each row."""
        self._flush()
        if not self._length:
            return _NO_ROWS
        frozen = self.copy()
        key_bytes = self._key_bytes

        def inline(_: Sequence[bytes]) -> Iterator[bytes]:
            yield array_head(len(frozen))
            remaining = iter(values(frozen))
            while some := list(islice(remaining, CHUNK_ROWS)):
                yield encode_rows(some)

        def stored(bound: bytes, chunk: RowChunk) -> bytes:
            size, packed, added, removed = chunk
            return cbor2.dumps((bound, (size, packed, added, _split(removed, key_bytes))))

        head = cbor2.dumps((self._length, self.digest))
        bounds = [b"", *self._bounds]
        chunks = self._chunks.copy()
        parts = LazyChunks(1 + len(self._chunks), lambda: chain((head,), map(stored, bounds, chunks)))
        return SnapshotChunks(parts, inline, lambda _: (head,))

    def restore(self, stored: SnapshotChunks) -> Steps:
        """Load the chunks of a snapshot (feature level 3) into an empty set, without decompressing them."""
        if not stored.parts:
            return
        values: Iterator[Any] = map(cbor2.loads, stored.parts)
        self._length, self._digest = next(values)
        self._chunks = []
        for bound, (size, packed, added, removed) in values:
            self._bounds.append(bound)
            self._chunks.append((size, packed, tuple(map(tuple, added)), b"".join(removed)))
            yield
        del self._bounds[0]


@cache
def _layout(columns: int) -> Struct:
    return Struct(f">{columns}Q")


def _key(key: Integers) -> bytes:
    return _layout(len(key)).pack(*key)


class IntegerRows:
    """Tuples of `columns` integers in ascending order. No two agree in their first `unique` columns.

    Searches take a key, which is any prefix of a tuple.
    """

    __slots__ = ("_first", "_key_bytes", "_layout", "packed")

    def __init__(self, columns: int, *, unique: int) -> None:
        self._layout = _layout(columns)
        self._first: Integers | None = None
        """The cached result of `first`; None after a change."""
        self._key_bytes = 8 * unique
        self.packed = PackedRows(self._key_bytes)

    def __len__(self) -> int:
        return len(self.packed)

    def __iter__(self) -> Iterator[Integers]:
        return self.since(())

    def _packed(self, rows: Iterable[Integers]) -> Iterator[Row]:
        return zip(starmap(self._layout.pack, rows), repeat(b""))

    def add(self, rows: Iterable[Integers]) -> None:
        self._first = None
        self.packed.add(self._packed(rows))

    def remove(self, rows: Iterable[Integers]) -> None:
        """Remove rows that are in the set."""
        self._first = None
        self.packed.discard(self._packed(rows))

    def take_below(self, key: Integers, most: int) -> list[Integers]:
        """Remove and return the first `most` rows below `key`."""
        self._first = None
        rows = self.packed.remove(most, high=_key(key))
        return list(map(self._layout.unpack, map(_NUMBERS, rows)))

    def take_all(self) -> Iterator[Integers]:
        """Empty the set at once, and return the rows that it had."""
        rows = iter(self)
        self._first = None
        self.packed = PackedRows(self._key_bytes)
        return rows

    def first(self) -> Integers | None:
        if self._first is None and self.packed:
            numbers, _ = self.packed.first()
            self._first = self._layout.unpack(numbers)
        return self._first

    def since(self, key: Integers) -> Iterator[Integers]:
        """The rows from `key` on. Do not change the set while iterating."""
        return map(self._layout.unpack, map(_NUMBERS, self.packed.since(_key(key))))

    def starting(self, number: int) -> Iterator[Integers]:
        """The rows whose first column is `number`."""
        for row in self.since((number,)):
            if row[0] != number:
                return
            yield row

    def find(self, numbers: Iterable[int]) -> list[Integers]:
        """Return the rows whose first column is one of `numbers`. That column must be unique."""
        unpack = self._layout.unpack
        return [unpack(row) for row, _ in self.packed.find(map(_layout(1).pack, numbers))]

    def overlapping(self, start: int, stop: int) -> Iterator[Integers]:
        """Yield the rows that overlap [start, stop). Rows must be disjoint ranges, as (start, length, ...)."""
        if start >= stop or not self.packed:
            return
        before = self.packed.before(_key((start,)))
        if before is not None:
            numbers, _ = before
            row = self._layout.unpack(numbers)
            if row[_START] + row[_LENGTH] > start:
                yield row
        for row in self.since((start,)):
            if row[_START] >= stop:
                return
            yield row
