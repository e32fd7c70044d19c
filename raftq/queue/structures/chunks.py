"""`Chunks` and `Steps`: what a large structure uses to be saved and loaded without a pause.

`raftq.queue.snapshots.chunks` shows how, and defines the format.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, TypeVar

import cbor2

Value = TypeVar("Value")

CHUNK_BYTES: Final = 64 * 1024
"""The size to stay within. A larger chunk is stored too, but its step takes longer."""
BATCH_ROWS: Final = 1_024
"""The rows that one step of loading handles."""
_BYTES: Final = 0x40
_ARRAY: Final = 0x80

Steps = Iterator[None]
"""Work that pauses after each step of about a millisecond."""

Inline = Callable[[Sequence[bytes]], Iterator[bytes]]
"""Turns chunks into one CBOR value, a piece per step. An empty piece is only a pause."""


def _head(major: int, length: int) -> bytes:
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
    """An `Inline` for an array of `length` elements. `rows(chunk)` is the CBOR of a chunk's."""

    def inline(parts: Sequence[bytes]) -> Iterator[bytes]:
        yield array_head(length)
        yield from map(rows, parts)

    return inline


def encode_rows(rows: Sequence[Any]) -> bytes:
    """The CBOR of each row, concatenated."""
    return cbor2.dumps(rows)[len(array_head(len(rows))) :]


@dataclass(frozen=True, slots=True)
class Chunks:
    """A structure's contents at one moment. Nothing that it refers to may change afterwards."""

    parts: Sequence[bytes]
    inline: Inline = as_bytes
    """The value that stands in its place at feature levels 1 and 2."""
    canonical: Callable[[Sequence[bytes]], Iterable[bytes]] = iter
    """What a digest covers at level 3, a piece per step. Joined, it must not depend on boundaries."""


def batches(rows: Iterable[Value], size: int | None = None) -> Iterator[list[Value]]:
    """The rows in lists that take one step each: of `size`, or else of `BATCH_ROWS`."""
    remaining = iter(rows)
    while batch := list(islice(remaining, size or BATCH_ROWS)):
        yield batch


def run(steps: Steps | None) -> None:
    """Run all steps of a `restore` at once."""
    for _ in steps or ():
        pass
