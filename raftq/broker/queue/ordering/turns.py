"""Keeps the round-robin order in which `message_groups` serves the available groups of an SQS FIFO queue."""

from array import array
from collections import OrderedDict
from collections.abc import Iterator
from copy import copy

from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures.chunks import SnapshotChunks
from raftq.broker.queue.structures.deferred import row_chunks
from raftq.broker.queue.structures.offset_index import OffsetIndex
from raftq.broker.queue.structures.ranges import RangeSet

LOOSE_TURNS = 16_384
"""More keys than this are kept in arrays, which are slower but take 24 bytes a key."""


class RoundRobinKeys:
    """A set of keys in the order of their insertion."""

    __slots__ = ("_first", "_key_at", "_later", "_next", "_numbers")

    def __init__(self) -> None:
        self._first = OrderedDict[int, None]()
        """The earliest keys, up to `LOOSE_TURNS` of them."""
        self._key_at = MessageColumn("Q")
        """The keys after those in `_first`, by turn number. Turns are numbered in the order of insertion."""
        self._numbers = OffsetIndex()
        """The turn numbers of those keys, by key."""
        self._later = RangeSet()
        """The same numbers, ascending."""
        self._next = 0
        """The turn number that the next such key gets."""

    def __len__(self) -> int:
        return len(self._first) + self._numbers.size

    def first(self) -> int | None:
        """Return the key whose turn it is; None if there is none."""
        for key in self._first:
            return key
        return self._key_at[self._key_at.first] if self._numbers.size else None

    def add(self, key: int) -> None:
        """Append the key, unless it has a turn."""
        if not self._numbers.size and len(self._first) < LOOSE_TURNS:
            self._first[key] = None
        elif key not in self._first and self._numbers.first(key) is None:
            self._key_at.append((key,))
            self._numbers.add(key, self._next)
            self._later.add(self._next, self._next + 1)
            self._next += 1

    def discard(self, key: int) -> None:
        """Remove the key, if it has a turn."""
        if key in self._first:
            del self._first[key]
            return
        number = self._numbers.first(key) if self._numbers.size else None
        if number is not None:
            self._numbers.discard(key, number)
            self._later.remove(number, number + 1)
            earliest, _ = next(iter(self._later), (self._next, self._next))
            self._key_at.forget_below(earliest)

    def encoded(self) -> SnapshotChunks:
        """Return the keys in their order, as chunks that later changes do not reach."""
        first = list(self._first)
        key_at = copy(self._key_at)
        starts, stops = self._later.chunks()

        def keys() -> Iterator[int]:
            yield from first
            for lows, highs in zip(starts.parts, stops.parts, strict=True):
                for low, high in zip(array("Q", lows), array("Q", highs), strict=True):
                    yield from map(key_at.__getitem__, range(low, high))

        return row_chunks(len(self), keys)
