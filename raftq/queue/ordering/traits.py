"""The per-message values that a partition's ordering needs: key hash, priority or timestamp.

Most queues need none and pay nothing. A column holds one integer for each message from `needed_from` on.
"""

import re
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import accumulate, compress, groupby, repeat
from operator import ne
from typing import Any, Final, Literal

from raftq.queue.structures.chunks import Chunks, Steps
from raftq.queue.structures.deferred import array_chunks, read_bytes
from raftq.queue.structures.offset_index import OffsetIndex
from raftq.queue.structures.spans import Span, SpanFields, as_spans

_PIECE: Final = 4_096
_MARK: Final = b"\xff"
"""Higher than any priority."""
_MARKED_RUN: Final = re.compile(b"(\xff\xff*)")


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

    def __init__(self, code: Literal["B", "Q", "q"], first: int = 0) -> None:
        self._values: array[int] = array(code)
        """Snapshots share the array, so it only grows, or is replaced."""
        self._base = first
        """The offset of the first value that is still in memory."""
        self._first = first

    @property
    def first(self) -> int:
        """The lowest offset that may be read."""
        return self._first

    @property
    def size(self) -> int:
        """Its size in a snapshot, in bytes."""
        return (len(self._values) - (self._first - self._base)) * self._values.itemsize

    def encoded(self) -> tuple[int, Chunks]:
        return self._first, array_chunks(self._values, self._first - self._base)

    def restore(self, first: int, values: Chunks | bytes) -> Steps:
        """Load the result of `encoded` into an empty column."""
        self._base = self._first = first
        for part in read_bytes(values):
            self._values.frombytes(part)
            yield

    def append(self, values: Iterable[int]) -> None:
        self._values.extend(values)

    def __getitem__(self, offset: int) -> int:
        return self._values[offset - self._base]

    def get(self, offset: int) -> int:
        """The value, or 0 below `first`."""
        return self._values[offset - self._base] if offset >= self._first else 0

    def values(self, start: int, stop: int) -> list[int]:
        return self._values[start - self._base : stop - self._base].tolist()

    def new_index(self) -> OffsetIndex:
        """An empty index of offsets by their values, which must not be negative."""
        return OffsetIndex(self.__getitem__, self._search)

    def _search(self, offsets: "array[int]", value: int, offset: int) -> int:
        values, base = self._values, self._base
        at = bisect_left(offsets, value, key=lambda each: values[each - base])
        if at == len(offsets) or offsets[at] >= offset or values[offsets[at] - base] != value:
            return at
        return bisect_left(
            offsets, (value, offset), at, key=lambda each: (values[each - base], each)
        )

    def last_with(self, value: int, stop: int, most: int) -> list[int]:
        """The last `most` offsets below `stop` that have this value, descending."""
        size, wanted = self._values.itemsize, array(self._values.typecode, (value,)).tobytes()
        found: list[int] = []
        while stop > self._first and len(found) < most:
            start = max(stop - _PIECE, self._first)
            piece, end = self._bytes(start, stop), (stop - start) * size
            while (at := piece.rfind(wanted, 0, end)) >= 0:
                found += () if at % size else (start + at // size,)
                end = at + size - 1
            stop = start
        return found[:most]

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

    def edges(self, value: int, start: int, stop: int, count: int) -> list[int]:
        """The runs of the first `count` messages of [start, stop) with this byte value, which must exist.

        Returns start, stop, start, stop and so on.
        """
        byte, size = bytes([value]), 8 * count
        edges: list[int] = []
        while count:
            assert start < stop, "the range has too few such messages"
            end = min(start + size, stop)
            marked = self._bytes(start, end).replace(byte, _MARK, count)
            parts = _MARKED_RUN.split(marked[: marked.rfind(_MARK) + 1])
            found = list(accumulate(map(len, parts), initial=start))[1:-1]
            if edges and found and edges[-1] == found[0]:
                del edges[-1], found[0]
            edges += found
            count -= marked.count(_MARK)
            start, size = end, 2 * size
        return edges

    def find(self, value: int, start: int, stop: int) -> int:
        """The first offset in [start, stop) with this byte value, or `stop`."""
        base = self._base
        found = _short_run_of(value).search(
            self._values, max(start, self._first) - base, stop - base
        )
        return stop if found is None else base + found.start()

    def end_of_last(self, value: int, start: int, stop: int) -> int:
        """The offset after the last one in [start, stop) with this byte value, or `start`."""
        while start < stop:
            begin = max(stop - _PIECE, start)
            if (at := self._bytes(begin, stop).rfind(value)) >= 0:
                return begin + at + 1
            stop = begin
        return start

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
        """Split [start, stop) into runs of equal value: (start, stop, value)."""
        if stop - start == 1:
            yield start, stop, self[start]
            return
        for value, equal in groupby(self._values[start - self._base : stop - self._base]):
            end = start + len(list(equal))
            yield start, end, value
            start = end

    def new_spans(self, start: int, stop: int) -> Iterator[tuple[int, Span]]:
        """The value and span of each run of messages that were never delivered, without a Python call for each."""
        if start >= stop:
            return iter(())
        values = self.values(start, stop)
        begins = [True, *map(ne, values, values[1:])]
        edges = [*compress(range(start, stop), begins), stop]
        spans = as_spans(zip(edges, edges[1:], repeat(0), repeat(0), repeat(())))
        return zip(compress(values, begins), spans, strict=True)

    def count(self, value: int, start: int, stop: int) -> int:
        """The number of messages in [start, stop) with this value. For byte columns only."""
        return self._bytes(start, stop).count(value)

    def where(self, value: int, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The runs in [start, stop) with this value, ascending; long ones are split. For byte columns only."""
        pattern = _run_of(value)
        for begin in range(max(start, self._first), stop, _PIECE):
            for found in pattern.finditer(self._bytes(begin, min(begin + _PIECE, stop))):
                yield begin + found.start(), begin + found.end()

    def _bytes(self, start: int, stop: int) -> bytes:
        """Forgotten offsets are skipped."""
        low = max(start, self._first) - self._base
        return self._values[low : max(stop - self._base, low)].tobytes()

    def forget_below(self, offset: int) -> None:
        """Drop the values below `offset`."""
        self._first = max(self._first, offset)
        # Compact once half is unused, so that each value is moved once on average.
        if 2 * (self._first - self._base) > len(self._values):
            self._values = self._values[self._first - self._base :]
            self._base = self._first


class Traits:
    """The columns of one partition; None for those that its ordering does not use."""

    __slots__ = ("is_stepped", "keys", "levels", "times")

    def __init__(self, *, keys: bool, levels: bool, times: bool) -> None:
        self.keys = Column("Q") if keys else None
        """Hashes of keys; 0 is no key."""
        self.levels = Column("B") if levels else None
        """Priorities, capped at the queue's highest level."""
        self.times = Column("q") if times else None
        """Producer timestamps."""
        self.is_stepped = False
        """Whether feature level 3 is active, for the ready queues; derived."""

    @property
    def size(self) -> int:
        return sum(column.size for column in (self.keys, self.levels, self.times) if column)

    def requeue_work(self, spans: list[Span]) -> int:
        """With keys, each message may go to a FIFO of its own."""
        return len(spans) if self.keys is None else sum([span.stop - span.start for span in spans])

    def reach(self, ranges: Iterable[tuple[int, int]], stop: int, most: int) -> tuple[int, int]:
        """An end, at most `stop`, below which ascending ranges split into at most `most` spans in a ready queue.

        Also returns that number of spans.
        """
        spans, levels = 0, self.levels
        for low, high in ranges:
            is_mixed = self.keys is not None or (
                levels is not None and levels.count(levels[low], low, high) < high - low
            )
            more = high - low if is_mixed else 1
            if spans + more > most:
                return low + most - spans, most
            spans += more
        return stop, spans

    def encoded(self) -> list[Any]:
        return [
            None if column is None else column.encoded()
            for column in (self.keys, self.levels, self.times)
        ]

    def restore(self, encoded: list[Any]) -> Steps:
        keys, levels, times = encoded
        self.keys = None if keys is None else Column("Q")
        self.levels = None if levels is None else Column("B")
        self.times = None if times is None else Column("q")
        for column, stored in zip((self.keys, self.levels, self.times), encoded, strict=True):
            if column is not None:
                yield from column.restore(*stored)

    def forget_below(self, offset: int) -> None:
        for column in (self.keys, self.levels, self.times):
            if column is not None:
                column.forget_below(offset)
