"""Encodes a partition's state as a binary diff against an earlier version.

A standby gets one checkpoint of the primary's state after another. With diffs, its log grows only with the changes.

A delta is a sequence of

    position u64 | copied u32 | length u32 | `length` bytes

each of which stands for `copied` bytes of the base from `position` on, followed by its own bytes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from struct import Struct
from typing import Final

from raftq.base.batch import Buffer
from raftq.base.limits import KIB
from raftq.errors import Corrupted

PART_BYTES: Final = 256 * KIB
"""What one delta expands to. Only the last of a sequence is shorter."""

_RECORD: Final = Struct("<QII")
_BLOCK_BYTES: Final = 128
_SEARCH_BYTES: Final = 128 * KIB
"""How far from its expected position a block is looked for."""


@dataclass(slots=True)
class _DeltaRecord:
    """One record of a delta: `copied` bytes of the base from `position` on, followed by the bytes `own`."""

    position: int
    copied: int
    own: bytearray

    def encoded(self) -> bytes:
        return _RECORD.pack(self.position, self.copied, len(self.own)) + self.own


def encode(data: bytes, base: bytes) -> Iterator[bytes]:
    """Yield one delta against `base` for each `PART_BYTES` of the data."""
    drift = 0  # The last found block's position in the base, less that in the data.
    misses = 0  # The blocks since that one.
    for first in range(0, len(data), PART_BYTES):
        end = min(first + PART_BYTES, len(data))
        records = [_DeltaRecord(0, 0, bytearray())]
        for at in range(first, end, _BLOCK_BYTES):
            block = data[at : min(at + _BLOCK_BYTES, end)]
            found = at + drift
            if not base.startswith(block, found):
                misses += 1
                # Searches become rare within a long stretch of new bytes.
                is_due = misses < 8 or not misses % 32
                low = max(found - _SEARCH_BYTES, 0)
                found = base.find(block, low, found + _SEARCH_BYTES) if is_due else -1
            last = records[-1]
            if found < 0:
                last.own += block
                continue
            drift = found - at
            misses = 0
            if not last.own and found == last.position + last.copied:
                last.copied += len(block)
            else:
                records.append(_DeltaRecord(found, len(block), bytearray()))
        yield b"".join([record.encoded() for record in records])


def expand(delta: Buffer, base: Sequence[bytes]) -> bytes:
    """The part that a delta stands for. `base` has the parts of the earlier version. Raises: Corrupted."""
    view = memoryview(delta)
    part = bytearray()
    while len(view) >= _RECORD.size:
        position, copied, length = _RECORD.unpack_from(view)
        own = view[_RECORD.size :][:length]
        view = view[_RECORD.size + length :]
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
