"""Encodes bytes by reference to an earlier version, so that a standby's log grows only with the changes.

A delta is a sequence of

    position u64 | copied u32 | length u32 | `length` bytes

each of which stands for `copied` bytes of the base from `position` on, followed by its own bytes.
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final

from raftq.batch import Buffer
from raftq.errors import Corrupted
from raftq.limits import KIB

PART_BYTES: Final = 256 * KIB
"""What one delta expands to. Only the last of a sequence is shorter."""

_RECORD: Final = Struct("<QII")
_BLOCK_BYTES: Final = 128
_SEARCH_BYTES: Final = 128 * KIB
"""How far from its expected position a block is looked for."""


def encode(data: bytes, base: bytes) -> Iterator[bytes]:
    """One delta for each `PART_BYTES` of the data."""
    drift = misses = 0
    for first in range(0, len(data), PART_BYTES):
        end = min(first + PART_BYTES, len(data))
        records: list[tuple[int, int, bytearray]] = [(0, 0, bytearray())]
        for at in range(first, end, _BLOCK_BYTES):
            block, found = data[at : min(at + _BLOCK_BYTES, end)], at + drift
            if not base.startswith(block, found):
                misses += 1
                # Searches become rare within a long stretch of new bytes.
                is_due = misses < 8 or not misses % 32
                low, high = max(found - _SEARCH_BYTES, 0), found + _SEARCH_BYTES
                found = base.find(block, low, high) if is_due else -1
            position, copied, own = records[-1]
            if found < 0:
                own += block
                continue
            drift, misses = found - at, 0
            if not own and found == position + copied:
                records[-1] = (position, copied + len(block), own)
            else:
                records.append((found, len(block), bytearray()))
        yield b"".join([_RECORD.pack(at, copied, len(own)) + own for at, copied, own in records])


def expand(delta: Buffer, base: Sequence[bytes]) -> bytes:
    """One part. `base` has the parts of the earlier version. Raises: Corrupted."""
    view, part = memoryview(delta), bytearray()
    while len(view) >= _RECORD.size:
        position, copied, length = _RECORD.unpack_from(view)
        own, view = view[_RECORD.size :][:length], view[_RECORD.size + length :]
        stop = len(part) + copied
        if len(own) < length or stop + length > PART_BYTES:
            raise Corrupted("a delta is cut short, or expands to too much")
        while len(part) < stop:
            number, at = divmod(position, PART_BYTES)
            some = base[number][at : at + stop - len(part)] if number < len(base) else b""
            if not some:
                raise Corrupted("a delta refers to bytes that its base lacks")
            part += some
            position += len(some)
        part += own
    if len(view):
        raise Corrupted("a delta has trailing bytes")
    return bytes(part)
