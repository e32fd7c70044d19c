"""The types with which a large structure is saved to a snapshot, and loaded, without stalling the event loop.

A structure's `encoded` method returns `SnapshotChunks`, its bytes in parts of bounded size. Its `restore` method
returns `Steps`, a generator that yields whenever other work may run. `raftq.broker.queue.snapshots.chunks` shows an
example, and defines the format.

A structure that is not kept in chunks can use `LazyChunks`, whose bytes are produced only when they are written. It
must promise that the data which it passes in will not change.

`combine` stores several `SnapshotChunks` as one value, so that a structure can save its indexes along with its data.
Snapshots below feature level 3 have only the data.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import merge
from itertools import accumulate, chain, islice, pairwise
from typing import Any, Final, TypeVar, overload

import cbor2

Value = TypeVar("Value")

CHUNK_BYTES: Final = 64 * 1024
"""The size to stay within. A larger chunk is stored too, but its step takes longer."""
BATCH_ROWS: Final = 1_024
"""The rows that one step of loading handles."""
_BYTES: Final = 0x40
_ARRAY: Final = 0x80
"""CBOR's major types for a byte string and an array, in the top three bits of an item's first byte."""

Steps = Iterator[None]
"""Work that pauses after each step of about a millisecond."""

Inline = Callable[[Sequence[bytes]], Iterator[bytes]]
"""Turns chunks into one CBOR value, some bytes per step. An empty result only lets other work run."""


def _head(major: int, length: int) -> bytes:
    """Encode the head of a CBOR item. It is the integer `length`, with another major type in its first byte.

    For example, the integer 3 is 0x03, and the head of an array of three elements is 0x83.
    """
    number = cbor2.dumps(length)
    return bytes((major | number[0],)) + number[1:]


def array_head(length: int) -> bytes:
    """The bytes that precede the elements of a CBOR array."""
    return _head(_ARRAY, length)


def bytes_head(length: int) -> bytes:
    """The bytes that precede the contents of a CBOR byte string."""
    return _head(_BYTES, length)


def as_bytes(parts: Sequence[bytes]) -> Iterator[bytes]:
    """An `Inline` that joins the chunks into a byte string."""
    yield bytes_head(sum(map(len, parts)))
    yield from parts


def as_array(length: int, rows: Callable[[bytes], bytes] = bytes) -> Inline:
    """Return an `Inline` for an array of `length` elements. `rows(chunk)` gives the CBOR of one chunk's elements."""

    def inline(parts: Sequence[bytes]) -> Iterator[bytes]:
        yield array_head(length)
        yield from map(rows, parts)

    return inline


def encode_rows(rows: Sequence[Any]) -> bytes:
    """The CBOR of each row, concatenated."""
    return cbor2.dumps(rows)[len(array_head(len(rows))) :]


@dataclass(frozen=True, slots=True)
class SnapshotChunks:
    """A frozen copy of a structure's contents, in parts. Nothing that it refers to may change afterwards."""

    parts: Sequence[bytes]
    inline: Inline = as_bytes
    """Encodes the parts as the single CBOR value that snapshots have at feature levels 1 and 2."""
    canonical: Callable[[Sequence[bytes]], Iterable[bytes]] = iter
    """Yields the bytes that the state's digest covers from feature level 3, a piece per step.

    Joined, they must not depend on where the parts end, because replicas may differ in that.
    """


def batches(rows: Iterable[Value], size: int | None = None) -> Iterator[list[Value]]:
    """Split rows into lists that take one step each to handle: of `size` rows, or else of `BATCH_ROWS`."""
    remaining = iter(rows)
    while batch := list(islice(remaining, size or BATCH_ROWS)):
        yield batch


def run(steps: Steps | None) -> None:
    """Run all steps of a `restore` at once."""
    for _ in steps or ():
        pass


class LazyChunks(Sequence[bytes]):
    """A lazy sequence of `count` chunks, which `produce()` yields again for each reader."""

    __slots__ = ("_count", "_produce")

    def __init__(self, count: int, produce: Callable[[], Iterator[bytes]]) -> None:
        self._count = count
        self._produce = produce

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[bytes]:
        return self._produce()

    @overload
    def __getitem__(self, at: int) -> bytes: ...
    @overload
    def __getitem__(self, at: slice) -> list[bytes]: ...
    def __getitem__(self, at: int | slice) -> bytes | list[bytes]:
        return list(self)[at]


def byte_chunks(parts: LazyChunks, length: int) -> SnapshotChunks:
    """Wrap parts that total `length` bytes. Below feature level 3 they are stored as one byte string."""

    def inline(parts: Sequence[bytes]) -> Iterator[bytes]:
        yield bytes_head(length)
        yield from parts

    return SnapshotChunks(parts, inline)


def array_chunks(values: "array[int]", start: int) -> SnapshotChunks:
    """Save an array's values from position `start` on. The array may grow afterwards, but not change."""
    stop = len(values)
    step = CHUNK_BYTES // values.itemsize
    if start >= stop:
        return SnapshotChunks(())
    starts = range(start, stop, step)
    parts = LazyChunks(len(starts), lambda: (values[at : min(at + step, stop)].tobytes() for at in starts))
    return byte_chunks(parts, (stop - start) * values.itemsize)


def read_bytes(stored: SnapshotChunks | bytes) -> Iterator[bytes]:
    """Read what `byte_chunks` wrote, a chunk at a time."""
    if isinstance(stored, SnapshotChunks):
        return iter(stored.parts)
    size = CHUNK_BYTES
    return (stored[at : at + size] for at in range(0, len(stored), size))


def read_numbers(stored: SnapshotChunks | bytes) -> Iterator[int]:
    """Read the unsigned 64-bit integers that `array_chunks` wrote."""
    return chain.from_iterable(array("Q", part) for part in read_bytes(stored))


def row_chunks(count: int, rows: Callable[[], Iterator[Any]], *, size: int = 0, pauses: int = 0) -> SnapshotChunks:
    """Save the `count` CBOR values that `rows()` yields. Below feature level 3 they are stored as one array.

    Pass `size`, the rows in a chunk, if rows are large. `rows()` may first yield `pauses` dummy values, each of
    which only ends a step of its preparation.
    """
    size = min(size or count + 1, BATCH_ROWS)

    def produce() -> Iterator[bytes]:
        remaining = rows()
        for _ in islice(remaining, pauses):
            yield b""
        while some := list(islice(remaining, size)):
            yield encode_rows(some)

    return SnapshotChunks(LazyChunks(pauses + -(-count // size), produce), as_array(count))


def read_rows(stored: SnapshotChunks | Iterable[Any]) -> Iterator[list[Any]]:
    """Read what `row_chunks` wrote, as many rows at a time as one step handles."""
    if isinstance(stored, SnapshotChunks):
        return (cbor2.loads(b"\x9f%b\xff" % part) for part in stored.parts)  # Indefinite length.
    return batches(stored)


def sorted_chunks(rows: list[Any]) -> SnapshotChunks:
    """Save immutable rows in ascending order. They are sorted in steps while they are written."""
    size = BATCH_ROWS
    starts = range(0, len(rows), size)
    if len(starts) <= 1:
        return row_chunks(len(rows), lambda: iter(sorted(rows)))

    def ascending() -> Iterator[Any]:
        runs = []
        for at in starts:
            runs.append(sorted(rows[at : at + size]))
            yield None
        yield from merge(*runs)

    return row_chunks(len(rows), ascending, pauses=len(starts))


def combine(values: Sequence[SnapshotChunks], inline: Inline = as_bytes) -> SnapshotChunks:
    """Join values into one. Its first part lists how many parts each value has, and their parts follow.

    Without values, the result has no parts. `inline` must ignore the parts that it is passed.
    """

    def canonical(_: Sequence[bytes]) -> Iterator[bytes]:
        for value in values:
            yield from value.canonical(value.parts)
            yield b"\xff"

    counts = [len(value.parts) for value in values]
    parts = LazyChunks(1 + sum(counts), lambda: chain([cbor2.dumps(counts)], *(value.parts for value in values)))
    return SnapshotChunks(parts if values else (), inline, canonical)


def separate(stored: SnapshotChunks) -> list[SnapshotChunks]:
    """Undo `combine` for a value from a snapshot of feature level 3 or later."""
    starts = accumulate(cbor2.loads(stored.parts[0]), initial=1)
    return [SnapshotChunks(stored.parts[start:stop]) for start, stop in pairwise(starts)]
