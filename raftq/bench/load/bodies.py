"""Builds and reads the bodies of a load's messages.

A body begins with a stamp, which identifies the message and holds the time for which it was scheduled.
"""

import os
import struct
from itertools import cycle, repeat
from operator import add
from typing import Final

from raftq.base.limits import MIB

_STAMP: Final = struct.Struct("<Qd")
_SEQUENCE_BITS: Final = 44
_SEQUENCE_MASK: Final = (1 << _SEQUENCE_BITS) - 1
_POOL_BYTES: Final = 4 * MIB
"""More than a batch holds, so that compression finds no repeated body."""
_POOL_BODIES_MAX: Final = 65_536

STAMP_BYTES: Final = _STAMP.size
UNSCHEDULED: Final = float("-inf")
"""The scheduled time of a backlog's messages, which have no latency."""


class Bodies:
    """Makes bodies of `size` bytes."""

    def __init__(self, size: int, *, payload: bytes | None, random_share: float, body_pool: int | None = None) -> None:
        length = size - STAMP_BYTES
        if payload is None:
            count = min(max(_POOL_BYTES // size, 1), body_pool or _POOL_BODIES_MAX)
            random_bytes = round(length * random_share)
            pool = [os.urandom(random_bytes).ljust(length, b"\0") for _ in range(count)]
        else:
            pool = [(payload * (length // len(payload) + 1))[:length]]
        self._contents = cycle(pool)

    def make(self, producer: int, sequence: int, scheduled: float) -> bytes:
        return _STAMP.pack(producer << _SEQUENCE_BITS | sequence, scheduled) + next(self._contents)

    def make_many(self, producer: int, sequences: range, scheduled: float) -> list[bytes]:
        first = producer << _SEQUENCE_BITS | sequences.start
        stamps = map(_STAMP.pack, range(first, first + len(sequences)), repeat(scheduled))
        return list(map(add, stamps, self._contents))


def read_stamp(body: bytes) -> tuple[int, int, float]:
    """Return the arguments from which `Bodies.make` made this body."""
    identity, scheduled = _STAMP.unpack_from(body)
    return identity >> _SEQUENCE_BITS, identity & _SEQUENCE_MASK, scheduled
