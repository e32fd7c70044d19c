"""What a partition remembers of single messages, where its order goes by it: key, priority or time.

Most queues need none of it, and pay nothing. Where a column is there it holds one number for each
message that somebody may still ask for, in the order of offsets.
"""

import re
from array import array
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import groupby
from typing import Any, Final, Literal

from raftq.queue.spans import Span, SpanFields

_PIECE: Final = 4_096


@cache
def _run_of(value: int) -> re.Pattern[bytes]:
    return re.compile(re.escape(bytes([value])) + b"+")


@cache
def _short_run_of(value: int) -> re.Pattern[bytes]:
    # A literal first byte makes the search several times faster.
    return re.compile(re.escape(bytes([value])) * 2 + b"{0,255}")


class Column:
    """One number for each message from a first offset on."""

    __slots__ = ("_base", "_first", "_values")

    def __init__(self, code: Literal["B", "Q", "q"], first: int = 0, values: bytes = b"") -> None:
        self._values: array[int] = array(code, values)
        self._base = first
        """The offset of the first value that is still in memory."""
        self._first = first
        """Nobody asks below this offset."""

    @property
    def first(self) -> int:
        """The lowest offset that may be asked for."""
        return self._first

    @property
    def size(self) -> int:
        """The bytes that a snapshot holds of it."""
        return (len(self._values) - (self._first - self._base)) * self._values.itemsize

    def encoded(self) -> tuple[int, bytes]:
        """What the constructor takes behind the code."""
        return self._first, self._values[self._first - self._base :].tobytes()

    def append(self, values: Iterable[int]) -> None:
        self._values.extend(values)

    def __getitem__(self, offset: int) -> int:
        return self._values[offset - self._base]

    def values(self, start: int, stop: int) -> list[int]:
        return self._values[start - self._base : stop - self._base].tolist()

    def run_end(self, start: int, stop: int) -> int:
        """The first offset in (start, stop) whose value differs from that at `start`, or `stop`."""
        values, base = self._values, self._base
        value = values[start - base]
        while start < stop and values[start - base] == value:
            start += 1
        return start

    def take(self, value: int, start: int, stop: int, count: int, taken: list[SpanFields]) -> int:
        """Append the first `count` messages of [start, stop) that have this byte value.

        Returns the offset of the next such message, or `stop`.
        """
        base = self._base
        for run in _short_run_of(value).finditer(self._values, start - base, stop - base):
            low, high = run.span()
            if high - low > count:
                if count:
                    taken.append((base + low, base + low + count, 0, 0, ()))
                return base + low + count
            taken.append((base + low, base + high, 0, 0, ()))
            count -= high - low
        return stop

    def grouped(self, spans: list[Span], groups: int) -> list[list[Span]]:
        """The spans by value, split where it changes. Values are below `groups`."""
        found: list[list[Span]] = [[] for _ in range(groups)]
        values, base = self._values, self._base
        for span in spans:
            low, high = span.start - base, span.stop - base
            value = values[low]
            if high - low == 1 or values[low:high].count(value) == high - low:
                found[value].append(span)
            else:
                for start, stop, value in self.runs(span.start, span.stop):
                    found[value].append(Span(start, stop, *span[2:]))
        return found

    def runs(self, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        """[start, stop) in pieces of equal value: (start, stop, value)."""
        if stop - start == 1:
            yield start, stop, self[start]
            return
        for value, equal in groupby(self._values[start - self._base : stop - self._base]):
            end = start + len(list(equal))
            yield start, end, value
            start = end

    def count(self, value: int, start: int, stop: int) -> int:
        """How many messages in [start, stop) have this value; of columns of bytes."""
        return self._bytes(start, stop).count(value)

    def where(self, value: int, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The parts of [start, stop) with this value, ascending, long ones in pieces; of columns of bytes."""
        pattern = _run_of(value)
        for begin in range(max(start, self._first), stop, _PIECE):
            for found in pattern.finditer(self._bytes(begin, min(begin + _PIECE, stop))):
                yield begin + found.start(), begin + found.end()

    def _bytes(self, start: int, stop: int) -> bytes:
        """Of what is forgotten nobody wants to know."""
        low = max(start, self._first) - self._base
        return self._values[low : max(stop - self._base, low)].tobytes()

    def forget_below(self, offset: int) -> None:
        """Values below `offset` are not asked for any more."""
        self._first = max(self._first, offset)
        # Cut when half of it is dead: each value is moved once on average.
        if 2 * (self._first - self._base) > len(self._values):
            del self._values[: self._first - self._base]
            self._base = self._first


class Traits:
    """The columns of one partition; None where nothing goes by them."""

    __slots__ = ("keys", "levels", "times")

    def __init__(self, *, keys: bool, levels: bool, times: bool) -> None:
        self.keys = Column("Q") if keys else None
        """Hashes of keys; 0 is no key."""
        self.levels = Column("B") if levels else None
        """Priorities, as far as the queue tells them apart."""
        self.times = Column("q") if times else None
        """When producers say that the messages were made."""

    @property
    def size(self) -> int:
        return sum(column.size for column in (self.keys, self.levels, self.times) if column)

    def encoded(self) -> list[Any]:
        return [
            None if column is None else column.encoded()
            for column in (self.keys, self.levels, self.times)
        ]

    def restore(self, encoded: list[Any]) -> None:
        keys, levels, times = encoded
        self.keys = None if keys is None else Column("Q", *keys)
        self.levels = None if levels is None else Column("B", *levels)
        self.times = None if times is None else Column("q", *times)

    def forget_below(self, offset: int) -> None:
        for column in (self.keys, self.levels, self.times):
            if column is not None:
                column.forget_below(offset)
