"""A sorted, compressed set of tuples of unsigned integers, for schedules and for indexes of deliveries.

It packs each tuple into a row of `PackedRows`.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from itertools import repeat, starmap
from operator import itemgetter
from struct import Struct
from typing import Final

from raftq.broker.queue.structures.packed_rows import PackedRows, Row

Integers = tuple[int, ...]

_NUMBERS: Final = itemgetter(0)
"""Selects the packed integers of a `Row`, whose text is always empty here."""
_START: Final = 0
_LENGTH: Final = 1
"""The columns that `overlapping` reads."""


@cache
def _layout(columns: int) -> Struct:
    return Struct(f">{columns}Q")


def _key(key: Integers) -> bytes:
    return _layout(len(key)).pack(*key)


class IntegerRows:
    """Tuples of `columns` integers in ascending order. No two agree in their first `unique` columns.

    Searches take a key, which is any prefix of a tuple.
    """

    __slots__ = ("_first", "_key_bytes", "_layout", "packed")

    def __init__(self, columns: int, *, unique: int) -> None:
        self._layout = _layout(columns)
        self._first: Integers | None = None
        """The cached result of `first`; None after a change."""
        self._key_bytes = 8 * unique
        self.packed = PackedRows(self._key_bytes)

    def __len__(self) -> int:
        return len(self.packed)

    def __iter__(self) -> Iterator[Integers]:
        return self.since(())

    def _packed(self, rows: Iterable[Integers]) -> Iterator[Row]:
        return zip(starmap(self._layout.pack, rows), repeat(b""))

    def add(self, rows: Iterable[Integers]) -> None:
        self._first = None
        self.packed.add(self._packed(rows))

    def remove(self, rows: Iterable[Integers]) -> None:
        """Remove rows that are in the set."""
        self._first = None
        self.packed.discard(self._packed(rows))

    def take_below(self, key: Integers, most: int) -> list[Integers]:
        """Remove and return the first `most` rows below `key`."""
        self._first = None
        rows = self.packed.remove(most, high=_key(key))
        return list(map(self._layout.unpack, map(_NUMBERS, rows)))

    def take_all(self) -> Iterator[Integers]:
        """Empty the set at once, and return the rows that it had."""
        rows = iter(self)
        self._first = None
        self.packed = PackedRows(self._key_bytes)
        return rows

    def first(self) -> Integers | None:
        if self._first is None and self.packed:
            numbers, _ = self.packed.first()
            self._first = self._layout.unpack(numbers)
        return self._first

    def since(self, key: Integers) -> Iterator[Integers]:
        """The rows from `key` on. Do not change the set while iterating."""
        return map(self._layout.unpack, map(_NUMBERS, self.packed.since(_key(key))))

    def starting(self, number: int) -> Iterator[Integers]:
        """The rows whose first column is `number`."""
        for row in self.since((number,)):
            if row[0] != number:
                return
            yield row

    def find(self, numbers: Iterable[int]) -> list[Integers]:
        """Return the rows whose first column is one of `numbers`. That column must be unique."""
        unpack = self._layout.unpack
        return [unpack(row) for row, _ in self.packed.find(map(_layout(1).pack, numbers))]

    def overlapping(self, start: int, stop: int) -> Iterator[Integers]:
        """Yield the rows that overlap [start, stop). Rows must be disjoint ranges, as (start, length, ...)."""
        if start >= stop or not self.packed:
            return
        before = self.packed.before(_key((start,)))
        if before is not None:
            numbers, _ = before
            row = self._layout.unpack(numbers)
            if row[_START] + row[_LENGTH] > start:
                yield row
        for row in self.since((start,)):
            if row[_START] >= stop:
                return
            yield row
