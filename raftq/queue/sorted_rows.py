"""A sorted set of rows that are kept in the form in which a snapshot stores them.

A row is a CBOR array that starts with unsigned integers. Their encodings sort bytewise as the numbers
do, so a snapshot or digest of a million rows only joins bytes. Sorting and encoding them at that point
would stop a node for longer than an election timeout.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

import cbor2

ROWS_PER_SPAN: Final = 32
"""So many rows cost a snapshot about as much as one span that it has to encode."""
_BLOCK_ROWS: Final = 512
"""A block of more than twice as many rows is split."""
_ARRAY: Final = 0x80


@dataclass(frozen=True, slots=True)
class Encoded:
    """A CBOR value that is already encoded, in pieces."""

    pieces: list[bytes]


def array_head(length: int) -> bytes:
    number = cbor2.dumps(length)
    return bytes((_ARRAY | number[0],)) + number[1:]


def decode_rows(rows: list[bytes]) -> Any:
    """The fields of each row."""
    return cbor2.loads(b"\x9f%b\xff" % b"".join(rows))  # An array of indefinite length.


class SortedRows:
    """Distinct rows in ascending order. Where blocks end is not part of the state."""

    __slots__ = ("_blocks", "_bounds", "_length")

    def __init__(self, ascending: Iterable[bytes] = ()) -> None:
        rows = list(ascending)
        self._length = len(rows)
        self._blocks = [rows[at : at + _BLOCK_ROWS] for at in range(0, len(rows) or 1, _BLOCK_ROWS)]
        """Only a sole block can be empty."""
        self._bounds = rows[_BLOCK_ROWS::_BLOCK_ROWS]
        """Rows from bound n on belong behind block n."""

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._blocks)

    def first(self) -> bytes:
        return self._blocks[0][0]

    def add(self, rows: list[bytes]) -> None:
        blocks, bounds = self._blocks, self._bounds
        self._length += len(rows)
        for row in sorted(rows):
            at = bisect_right(bounds, row)
            block = blocks[at]
            insort(block, row)
            if len(block) > 2 * _BLOCK_ROWS:
                blocks[at : at + 1] = block[:_BLOCK_ROWS], block[_BLOCK_ROWS:]
                bounds.insert(at, block[_BLOCK_ROWS])

    def peek(self, count: int) -> list[bytes]:
        """Up to `count` of the first rows; at least one if there is any."""
        return self._blocks[0][:count]

    def before(self, key: bytes) -> bytes | None:
        """The last row below `key`."""
        at = bisect_right(self._bounds, key)
        if position := bisect_left(self._blocks[at], key):
            return self._blocks[at][position - 1]
        return self._blocks[at - 1][-1] if at else None

    def remove(self, most: int, low: bytes = b"", high: bytes = b"\xff") -> list[bytes]:
        """Remove and return the first `most` rows in [low, high)."""
        blocks, removed = self._blocks, list[bytes]()
        at = bisect_right(self._bounds, low)
        while at < len(blocks):
            block = blocks[at]
            start = bisect_left(block, low)
            stop = min(bisect_left(block, high), start + most - len(removed))
            removed += block[start:stop]
            del block[start:stop]
            if start < len(block):
                break
            if block or not self._bounds:
                at += 1
            else:
                del blocks[at], self._bounds[max(at - 1, 0)]
        self._length -= len(removed)
        return removed

    def encoded(self, replaced: dict[bytes, bytes] | None = None) -> Encoded:
        """The array of all rows, with other bytes in the place of some."""
        blocks: list[Iterable[bytes]] = list(self._blocks)
        if replaced:
            for at in sorted({bisect_right(self._bounds, row) for row in replaced}):
                blocks[at] = map(replaced.get, self._blocks[at], self._blocks[at])
        return Encoded([array_head(self._length), *map(b"".join, blocks)])
