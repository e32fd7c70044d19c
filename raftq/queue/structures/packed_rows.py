"""A sorted set of rows in immutable, compressed chunks. An operation touches only the chunks of its rows.

A row is a pair of byte strings. Its *numbers* begin with a unique key of a fixed length; pack them big-endian
and in fixed widths, because a chunk stores only the byte columns that vary. Its *text* may be empty, and a chunk stores
equal texts once. A row of a few offsets and timestamps takes about ten bytes.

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
from functools import lru_cache
from heapq import merge
from itertools import chain, islice
from operator import itemgetter
from struct import Struct, pack, unpack_from
from typing import Any, Final, NamedTuple, Self

import cbor2
from xxhash import xxh3_64_intdigest

from raftq.queue.structures.chunks import Chunks, Steps, array_head, encode_rows
from raftq.queue.structures.deferred import Deferred

Row = tuple[bytes, bytes]
"""(numbers, text)"""

CHUNK_ROWS = 256
"""Rows in a typical chunk. One with half as many more is split."""
_CHUNK_TEXT_BYTES: Final = 64 * 1024
"""Bytes of distinct texts in a typical chunk, at most."""
_CHANGES_SHARE: Final = 8
"""An inner chunk is packed again when it lists a change for one in this many of its rows."""
_KEYS_PER_ROW: Final = 4
"""This many removed keys take as much memory as an added row, and count as one change."""
_DIGEST_MASK: Final = (1 << 64) - 1
_NUMBERS: Final = itemgetter(0)
_HEAD: Final = Struct(">IHHIB")
"""Rows, their width, twice the number of varying columns, the length of those, and flags."""
_COLUMNS_ZIPPED, _REST_ZIPPED = 1, 2
_RAW_COLUMNS: Final = 16
"""So few varying columns are mostly noise, and zlib would make random access several times slower."""
_PLAIN: Final = (None, (b"",), None)
"""The lengths and texts of rows that have one width and no text."""


class RowChunk(NamedTuple):
    """The rows of `packed` whose keys are not in `removed`, and those of `added`."""

    size: int
    packed: bytes = b""
    added: tuple[Row, ...] = ()
    removed: tuple[bytes, ...] = ()


def _pack(rows: list[Row]) -> RowChunk:
    """A template row, the distinct columns that differ from it, and the lengths and texts."""
    numbers, texts = zip(*rows, strict=True)
    size, table, width = len(rows), b"".join(numbers), max(map(len, numbers))
    lengths = None
    if len(table) != size * width:
        lengths = list(map(len, numbers))
        table = b"".join([each.ljust(width, b"\0") for each in numbers])
    columns: dict[bytes, int] = {}
    places: list[int] = []
    for at in range(width):
        column = table[at::width]
        if column != column[:1] * size:
            places += at, columns.setdefault(column, len(columns))
    rest: tuple[Any, ...] = (lengths, texts[:1], None)
    if texts.count(texts[0]) < size:
        distinct = {text: at for at, text in enumerate(dict.fromkeys(texts))}
        picks = None if len(distinct) == size else list(map(distinct.get, texts))
        rest = (lengths, list(distinct), picks)
    varying, others = b"".join(columns), b"" if rest == _PLAIN else cbor2.dumps(rest)
    flags = 0
    if len(columns) > _RAW_COLUMNS:
        varying, flags = zlib.compress(varying, 1), _COLUMNS_ZIPPED
    if len(others) > size:
        others, flags = zlib.compress(others, 1), flags | _REST_ZIPPED
    head = _HEAD.pack(size, width, len(places), len(varying), flags)
    parts = (head, table[:width], pack(f">{len(places)}H", *places), varying, others)
    return RowChunk(size, b"".join(parts))


@lru_cache(maxsize=16)
def _read_rest(others: bytes) -> tuple[Any, ...]:
    """Many chunks have the same."""
    return tuple(cbor2.loads(others)) if others else _PLAIN


class _Unpacked:
    """A decompressed chunk. Reading one row does not decode the others."""

    __slots__ = ("_lengths", "_table", "_texts", "_width", "size")

    def __init__(self, packed: bytes) -> None:
        size, width, count, length, flags = _HEAD.unpack_from(packed)
        self.size: int = size
        self._width: int = width
        start = _HEAD.size + width
        table = bytearray(packed[_HEAD.size : start]) * size
        places = iter(unpack_from(f">{count}H", packed, start))
        start += 2 * count
        varying, others = packed[start : start + length], packed[start + length :]
        columns = bytearray(zlib.decompress(varying) if flags & _COLUMNS_ZIPPED else varying)
        for at, column in zip(places, places, strict=True):
            table[at::width] = columns[column * size : (column + 1) * size]
        self._table = bytes(table)
        rest = cbor2.loads(zlib.decompress(others)) if flags & _REST_ZIPPED else _read_rest(others)
        lengths, texts, picks = rest
        self._lengths: list[int] | None = lengths
        self._texts: Sequence[bytes] = (
            list(map(texts.__getitem__, picks)) if picks else texts * (size // len(texts))
        )

    def position(self, key: bytes) -> int:
        """The number of rows below `key`."""
        table, length = self._table, len(key)
        starts = range(0, len(table), self._width)
        return bisect_left(starts, key, key=lambda at: table[at : at + length])

    def row(self, at: int) -> Row:
        start = at * self._width
        length = self._lengths[at] if self._lengths else self._width
        return self._table[start : start + length], self._texts[at]

    def all(self) -> Iterable[Row]:
        if self._lengths:
            return map(self.row, range(self.size))
        table, width = self._table, self._width
        numbers = [table[at : at + width] for at in range(0, len(table), width)]
        return zip(numbers, self._texts, strict=True)


_unpacked: Final = lru_cache(maxsize=16)(_Unpacked)


def _hash(rows: Iterable[Row]) -> int:
    return sum([xxh3_64_intdigest(numbers + text) for numbers, text in rows])


class PackedRows:
    """Rows with distinct keys, in ascending order. A search key may be a prefix of a key."""

    __slots__ = (
        "_bounds",
        "_buffer",
        "_chunks",
        "_digest",
        "_first",
        "_is_adding",
        "_key_bytes",
        "_length",
    )

    def __init__(self, key_bytes: int) -> None:
        self._key_bytes = key_bytes
        self._chunks = [RowChunk(0)]
        """Only a sole chunk can be empty."""
        self._bounds: list[bytes] = []
        """Keys from bound n on belong after chunk n."""
        self._length = 0
        self._digest = 0
        self._first: Row | None = None
        self._buffer: list[Row] = []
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
        twin._chunks, twin._bounds = self._chunks.copy(), self._bounds.copy()  # noqa: SLF001
        return twin

    def first(self) -> Row:
        """The set must not be empty."""
        if self._first is None:
            self._flush()
            self._first = next(self._rows(self._chunks[0]))
        return self._first

    def since(self, key: bytes) -> Iterator[Row]:
        """The rows from `key` on, decoded on demand. Do not change the set while iterating."""
        self._flush()
        chunks, first = self._chunks, bisect_right(self._bounds, key)
        later = (self._rows(chunks[at]) for at in range(first + 1, len(chunks)))
        return chain(self._rows(chunks[first], key), chain.from_iterable(later))

    def find(self, keys: Iterable[bytes]) -> list[Row]:
        """The row that starts with each key, if there is one. There must not be several."""
        self._flush()
        found, chunks, bounds, at = [], self._chunks, self._bounds, 0
        for key in keys:
            _, packed, added, removed = chunks[bisect_right(bounds, key)]
            position = bisect_left(added, (key,))
            row = added[position] if position < len(added) else None
            if packed and not (row and row[0].startswith(key)):
                unpacked = _unpacked(packed)
                # Keys often follow each other.
                at = (at + 1) % unpacked.size
                if not (row := unpacked.row(at))[0].startswith(key):
                    at = unpacked.position(key) % unpacked.size
                    row = unpacked.row(at)
                if row[0][: self._key_bytes] in removed:
                    row = None
            if len(key) < self._key_bytes and not (row and row[0].startswith(key)):
                row = next(self.since(key), None)
            if row and row[0].startswith(key):
                found.append(row)
        return found

    def before(self, key: bytes) -> Row | None:
        """The last row below `key`."""
        self._flush()
        at = bisect_left(self._bounds, key)
        found = self._last(self._chunks[at], key)
        return self._last(self._chunks[at - 1], key) if found is None and at else found

    def add(self, rows: Iterable[Row]) -> None:
        """Add rows whose keys are new."""
        if rows := list(rows):
            if not self._is_adding:
                self._flush()
                self._is_adding = True
            if not self._length:
                self._first = min(rows)
            elif self._first is not None:
                self._first = min(self._first, *rows)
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
        if rows := self._buffer:
            self._buffer = []
            rows.sort(key=_NUMBERS)
            (self._add if self._is_adding else self._discard)(rows)

    def _add(self, rows: list[Row]) -> None:
        self._digest += _hash(rows)
        for at, some in self._by_chunk(rows):
            size, packed, added, removed = self._chunks[at]
            if len(some) == 1:
                position = bisect_left(added, some[0])
                added = (*added[:position], some[0], *added[position:])
            else:
                added = tuple(sorted((*added, *some)))
            self._store(at, RowChunk(size + len(some), packed, added, removed))

    def _discard(self, rows: list[Row]) -> None:
        self._digest -= _hash(rows)
        for at, some in self._by_chunk(rows):
            size, packed, added, removed = self._chunks[at]
            position = bisect_left(added, some[0])
            if added[position : position + len(some)] == tuple(some):
                added = added[:position] + added[position + len(some) :]
            else:
                listed, gone = frozenset(added), frozenset(some)
                removed += tuple([row[0][: self._key_bytes] for row in some if row not in listed])
                added = tuple([row for row in added if row not in gone])
                assert packed or not removed, "only members are removed"
            self._store(at, RowChunk(size - len(some), packed, added, removed))

    def remove(self, most: int, low: bytes = b"", high: bytes | None = None) -> list[Row]:
        """Remove and return the first `most` rows in [low, high)."""
        rows = []
        for row in islice(self.since(low), most):
            if high is not None and row[0] >= high:
                break
            rows.append(row)
        self.discard(rows)
        return rows

    def _by_chunk(self, ascending: list[Row]) -> Iterator[tuple[int, list[Row]]]:
        """Group rows by chunk. The caller may split or merge chunks between groups."""
        start = 0
        while start < len(ascending):
            at = bisect_right(self._bounds, ascending[start][0])
            stop = len(ascending)
            if at < len(self._bounds):
                stop = bisect_left(ascending, self._bounds[at], start, key=_NUMBERS)
            yield at, ascending[start:stop]
            start = stop

    def _rows(self, chunk: RowChunk, key: bytes = b"") -> Iterator[Row]:
        added = chunk.added[bisect_left(chunk.added, (key,)) :] if key else chunk.added
        if not chunk.packed:
            return iter(added)
        unpacked = _unpacked(chunk.packed)
        rows = self._kept(chunk, range(unpacked.position(key) if key else 0, unpacked.size))
        return merge(rows, added) if added else rows

    def _last(self, chunk: RowChunk, key: bytes) -> Row | None:
        position = bisect_left(chunk.added, (key,))
        found = list(chunk.added[max(position - 1, 0) : position])
        if chunk.packed:
            below = range(_unpacked(chunk.packed).position(key) - 1, -1, -1)
            found += islice(self._kept(chunk, below), 1)
        return max(found, default=None)

    def _kept(self, chunk: RowChunk, positions: range) -> Iterator[Row]:
        """The packed rows at these positions, except the removed ones."""
        rows = map(_unpacked(chunk.packed).row, positions)
        if not chunk.removed:
            return rows
        removed, length = frozenset(chunk.removed), self._key_bytes
        return (row for row in rows if row[0][:length] not in removed)

    def _all(self, chunk: RowChunk) -> list[Row]:
        rows = list(_unpacked(chunk.packed).all()) if chunk.packed else []
        for key in chunk.removed:
            del rows[bisect_left(rows, (key,))]
        rows += chunk.added
        rows.sort(key=_NUMBERS)
        return rows

    def _store(self, at: int, chunk: RowChunk) -> None:
        """Replace a chunk, and pack, split or merge it if that is due."""
        chunks, bounds, most = self._chunks, self._bounds, CHUNK_ROWS + CHUNK_ROWS // 2
        if not chunk.size:
            if bounds:
                del chunks[at], bounds[max(at - 1, 0)]
            else:
                chunks[0] = RowChunk(0)
            return
        if at == 0 and chunk.removed:
            chunk = RowChunk(chunk.size, added=tuple(self._all(chunk)))
        if at in {0, len(bounds)}:
            is_due = len(chunk.added) + len(chunk.removed) > most
        else:
            changes = len(chunk.added) + len(chunk.removed) // _KEYS_PER_ROW
            is_due = changes > chunk.size // _CHANGES_SHARE
        if not is_due:
            chunks[at] = chunk
            return
        rows, stop = self._all(chunk), at + 1
        if len(rows) < CHUNK_ROWS // 4 and at < len(bounds):
            rows += self._all(chunks[stop])
            stop += 1
        text_bytes = sum(map(len, dict.fromkeys(map(itemgetter(1), rows))))
        pieces = max(
            (len(rows) + CHUNK_ROWS // 2) // CHUNK_ROWS, text_bytes // _CHUNK_TEXT_BYTES, 1
        )
        step = -(-len(rows) // pieces)
        chunks[at:stop] = [_pack(rows[low : low + step]) for low in range(0, len(rows), step)]
        bounds[at : stop - 1] = [numbers[: self._key_bytes] for numbers, _ in rows[step::step]]

    def encoded(self, values: Callable[[Self], Iterable[Any]]) -> Chunks:
        """The set as it is now. Below feature level 3 it is stored as `values(copy)`, one for each row."""
        frozen = self.copy()

        def inline(_: Sequence[bytes]) -> Iterator[bytes]:
            yield array_head(len(frozen))
            remaining = iter(values(frozen))
            while some := list(islice(remaining, CHUNK_ROWS)):
                yield encode_rows(some)

        head = cbor2.dumps((self._length, self.digest))
        bounded = [b"", *self._bounds], self._chunks.copy()
        parts = Deferred(
            1 + len(self._chunks) if self._length else 0,
            lambda: chain((head,), map(cbor2.dumps, zip(*bounded, strict=True))),
        )
        return Chunks(parts or (), inline, lambda _: (head,))

    def restore(self, stored: Chunks) -> Steps:
        """Load the chunks of a level 3 snapshot into an empty set, without decompressing them."""
        if not stored.parts:
            return
        values: Iterator[Any] = map(cbor2.loads, stored.parts)
        self._length, self._digest = next(values)
        self._chunks = []
        for bound, (size, packed, added, removed) in values:
            self._bounds.append(bound)
            self._chunks.append(RowChunk(size, packed, tuple(map(tuple, added)), tuple(removed)))
            yield
        del self._bounds[0]
