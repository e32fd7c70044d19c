"""Builds `SnapshotChunks` whose bytes are produced only when they are written, and reads them back.

This suits a structure of the queue state that is not kept in chunks, but can promise that the data which it
passes in will not change.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain, islice
from typing import Any, overload

import cbor2

from raftq.broker.queue.structures import chunks
from raftq.broker.queue.structures.chunks import SnapshotChunks, as_array, batches, bytes_head, encode_rows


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
    step = chunks.CHUNK_BYTES // values.itemsize
    if start >= stop:
        return SnapshotChunks(())
    starts = range(start, stop, step)
    parts = LazyChunks(len(starts), lambda: (values[at : min(at + step, stop)].tobytes() for at in starts))
    return byte_chunks(parts, (stop - start) * values.itemsize)


def read_bytes(stored: SnapshotChunks | bytes) -> Iterator[bytes]:
    """Read what `byte_chunks` wrote, a chunk at a time."""
    if isinstance(stored, SnapshotChunks):
        return iter(stored.parts)
    size = chunks.CHUNK_BYTES
    return (stored[at : at + size] for at in range(0, len(stored), size))


def read_numbers(stored: SnapshotChunks | bytes) -> Iterator[int]:
    """Read the unsigned 64-bit integers that `array_chunks` wrote."""
    return chain.from_iterable(array("Q", part) for part in read_bytes(stored))


def row_chunks(count: int, rows: Callable[[], Iterator[Any]], *, size: int = 0, pauses: int = 0) -> SnapshotChunks:
    """Save the `count` CBOR values that `rows()` yields. Below feature level 3 they are stored as one array.

    Pass `size`, the rows in a chunk, if rows are large. `rows()` may first yield `pauses` dummy values, each of
    which only ends a step of its preparation.
    """
    size = min(size or count + 1, chunks.BATCH_ROWS)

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
    size = chunks.BATCH_ROWS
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
