"""Corrects one flipped bit in a checksummed record, by trying every bit.

A single server has no peer to repair from. The search takes time quadratic in the record's size, so it is used
only for a record whose loss would take other data with it. A wrong bit passes a 64-bit checksum with a
probability of 2^-64, so a few million tries accept none.
"""

from collections.abc import Callable, Sequence
from typing import Final

_SEARCH_BYTES: Final = 1 << 37
"""The most that one search hashes, which takes about 15 seconds."""
_TRY_BYTES: Final = 32 * 1024
"""A try costs about as much time as hashing this much, besides the record itself."""


def searched_bytes(cost_bytes: int) -> int:
    """How many bytes `correct_bit` searches at most, if each try hashes `cost_bytes`."""
    return _SEARCH_BYTES // (8 * (cost_bytes + _TRY_BYTES))


def correct_bit(
    data: bytearray, positions: range, is_valid: Callable[[], bool], *, cost_bytes: int, bits: Sequence[int] = range(8)
) -> bool:
    """Flip the bit among these bytes that makes `is_valid` true. If none does, `data` stays as it was.

    `cost_bytes` is what one call of `is_valid` hashes. In a large record, only the first positions are tried.
    `bits` are those to try in each byte.
    """
    for position in positions[: searched_bytes(cost_bytes) * 8 // len(bits)]:
        original = data[position]
        for bit in bits:
            data[position] = original ^ (1 << bit)
            if is_valid():
                return True
        data[position] = original
    return False
