"""The types with which a large structure is saved to a snapshot, and loaded, without stalling the event loop.

A structure's `encoded` method returns `SnapshotChunks`, its bytes in parts of bounded size. Its `restore` method
returns `Steps`, a generator that yields whenever other work may run. `raftq.broker.queue.snapshots.chunks` shows an
example, and defines the format.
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
