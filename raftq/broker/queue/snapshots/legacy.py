"""Decodes a snapshot item of feature level 1 or 2 in steps, although it is one CBOR value.

A value within `CHUNK_BYTES` is decoded at once. A larger one is taken apart. The elements of a long array
are kept encoded until they are used, because as objects they would take ten times the memory.
"""

from collections.abc import Generator, Iterator, Sequence
from io import BytesIO
from typing import Any, Final

import cbor2

from raftq.broker.queue.snapshots.chunks import SliceReader
from raftq.broker.queue.structures import chunks
from raftq.broker.queue.structures.chunks import array_head
from raftq.errors import Corrupted

_BYTES, _TEXT, _ARRAY, _MAP = 2, 3, 4, 5
_ONE_BYTE_LENGTH: Final = 24
_LONG: Final = 64
"""A shorter array may be a row of fields, and becomes a list."""


class LongArray(Sequence[Any]):
    """An array whose elements are decoded as they are iterated."""

    def __init__(self, length: int, runs: list[bytes | list[Any]]) -> None:
        self._length, self._runs = length, runs

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        for run in self._runs:
            yield from cbor2.loads(run) if isinstance(run, bytes) else run

    def __getitem__(self, at: Any) -> Any:
        return list(self)[at]


def read_item(reader: SliceReader, length: int) -> Generator[None, None, Any]:
    """The values of the item in the next `length` bytes. Raises: Corrupted."""
    if length <= chunks.CHUNK_BYTES:
        return cbor2.loads(reader.read(length))
    end = reader.position + length
    values = yield from _read_value(reader)
    if reader.position != end:
        raise Corrupted("an item of a queue snapshot does not have its declared length")
    return values


def _take_small(reader: SliceReader, count: int) -> tuple[list[Any], bytes] | None:
    """The next `count` values, decoded and as a CBOR array; None if they exceed the window."""
    head = array_head(count)
    window = head + reader.peek(chunks.CHUNK_BYTES)
    stream = BytesIO(window)
    try:
        values = cbor2.CBORDecoder(stream).decode()
    except cbor2.CBORDecodeEOF:
        return None
    reader.read(stream.tell() - len(head))
    return values, window[: stream.tell()]


def _read_value(reader: SliceReader) -> Generator[None, None, Any]:
    small = _take_small(reader, 1)
    yield
    if small is not None:
        return small[0][0]
    major, length = divmod(reader.read(1)[0], 32)
    if length >= _ONE_BYTE_LENGTH:
        length = int.from_bytes(reader.read(1 << length - _ONE_BYTE_LENGTH))
    if major in {_BYTES, _TEXT}:
        data = BytesIO()
        while left := length - data.tell():
            data.write(reader.read(min(left, chunks.CHUNK_BYTES)))
            yield
        return data.getvalue() if major == _BYTES else data.getvalue().decode()
    if major == _ARRAY and length >= _LONG:
        return (yield from _read_long_array(reader, length))
    if major not in {_ARRAY, _MAP}:
        raise Corrupted("a snapshot of a queue machine is cut short")
    values = []
    for _ in range(length if major == _ARRAY else 2 * length):
        values.append((yield from _read_value(reader)))
    return values if major == _ARRAY else dict(zip(values[::2], values[1::2], strict=True))


def _read_long_array(reader: SliceReader, length: int) -> Generator[None, None, LongArray]:
    runs: list[bytes | list[Any]] = []
    left, count = length, chunks.BATCH_ROWS
    while left:
        count = min(count, left)
        if (small := _take_small(reader, count)) is not None:
            runs.append(small[1])
            left -= count
            if 4 * len(small[1]) < chunks.CHUNK_BYTES:
                count = min(2 * count, chunks.BATCH_ROWS)
        elif count > 1:
            count //= 2
        else:
            runs.append([(yield from _read_value(reader))])
            left -= 1
        yield
    return LongArray(length, runs)
