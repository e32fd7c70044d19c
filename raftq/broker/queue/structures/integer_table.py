"""A compact table of integer rows, each keyed by a number. It keeps deliveries in flight without an object for each.

Rows are added in ascending order of their numbers, and removed in any order. A removal leaves a gap, and the
gaps are closed once they are half of the table. So each row is moved once on average, a lookup is a binary
search, and a row costs 8 bytes for its number and 8 for each value.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence

_GAPS_MIN = 64
"""Fewer gaps are not worth a copy of the table."""


class IntegerTable:
    """Rows of `width` unsigned integers, by ascending number. A first value of 0 marks a removed row, a gap."""

    __slots__ = ("_first", "_gaps", "_numbers", "_values", "_width")

    def __init__(self, width: int) -> None:
        self._width = width
        self._numbers = array("Q")
        self._values = array("Q")
        """The values of all rows, one row after another."""
        self._first = 0
        """All rows before this position are gaps."""
        self._gaps = 0

    def __len__(self) -> int:
        return len(self._numbers) - self._gaps

    def add(self, number: int, *values: int) -> None:
        assert len(values) == self._width and values[0], "a full row, not a gap"  # noqa: PT018
        assert not self._numbers or number > self._numbers[-1], "rows are added in order"
        self._numbers.append(number)
        self._values.extend(values)

    def find(self, number: int) -> int | None:
        """The row's position, which is valid until a row is removed."""
        at = bisect_left(self._numbers, number, self._first)
        if at == len(self._numbers) or self._numbers[at] != number:
            return None
        return at if self._values[at * self._width] else None

    def row(self, at: int) -> Sequence[int]:
        return self._values[at * self._width : (at + 1) * self._width]

    def value(self, at: int, column: int) -> int:
        return self._values[at * self._width + column]

    def set(self, at: int, column: int, value: int) -> None:
        self._values[at * self._width + column] = value

    def remove(self, at: int) -> None:
        self._values[at * self._width] = 0
        self._gaps += 1
        if at == self._first:
            end = len(self._numbers)
            while at < end and not self._values[at * self._width]:
                at += 1
            self._first = at
        if self._gaps > _GAPS_MIN and 2 * self._gaps > len(self._numbers):
            self._close_gaps()

    def _close_gaps(self) -> None:
        width = self._width
        first_values = self._values[:: self._width]
        numbers = array("Q")
        values = array("Q")
        start = self._first
        for _ in range(self._gaps - self._first):
            end = first_values.index(0, start)
            numbers += self._numbers[start:end]
            values += self._values[start * width : end * width]
            start = end + 1
        self._numbers = numbers + self._numbers[start:]
        self._values = values + self._values[start * width :]
        self._first = 0
        self._gaps = 0

    def encoded(self) -> tuple[bytes, bytes]:
        """The rows without gaps, so that equal tables have equal bytes."""
        if self._gaps:
            self._close_gaps()
        return self._numbers.tobytes(), self._values.tobytes()

    def restore(self, numbers: bytes, values: bytes) -> None:
        """Load the result of `encoded` into an empty table."""
        self._numbers.frombytes(numbers)
        self._values.frombytes(values)

    def positions(self) -> Iterator[int]:
        """The positions of all rows, ascending. Do not add or remove rows while iterating."""
        width = self._width
        values = self._values
        for at in range(self._first, len(self._numbers)):
            if values[at * width]:
                yield at

    def number(self, at: int) -> int:
        return self._numbers[at]
