"""Stores the per-message values by which a partition's ready queues order: key hash, priority or timestamp.

Most queues need none and pay nothing. A column has one integer for each message, from the oldest that is still
needed. One old unacknowledged message would make it grow for ever, so `fold` drops the values of later messages
that are no longer needed. Those then read as 0, and searches skip them at no cost. The remaining values before
them move from the array to `SparseValues`, which is called the column's folded part.

`SparseValues` takes 10 bytes extra for each run of scattered offsets. Its pages are immutable, so snapshots share
them. Where they end depends only on the log, and is part of the state.

`ScanBudget` bounds the work that one command spends sorting new messages into per-key FIFOs by these values. It applies
from feature level 8, which lifts the limit on how far a queue ordered by key looks ahead.
"""

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import accumulate, groupby
from typing import Any, Final, Literal, NamedTuple

from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, array_chunks, read_bytes, read_rows, row_chunks
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import MessageSpan, SpanFields, as_spans, joined

PAGE_VALUES = 4_096
PAGE_RUNS = 128

ValueRun = tuple["array[int]", int, int, int]
"""(values, base, start, stop): each offset in [start, stop) has the value at position offset - base."""

SCAN_WORK = 1_024
"""The work that each command starts with. One unit adds a run of one key to its FIFO."""

MOVED_VALUES = 1 << 20
"""The most values that one `fold` moves out of the array."""
_PIECE: Final = 4_096
"""The values that a search copies at a time."""
_MARK: Final = b"\xff"
"""A byte that is no priority. `MessageColumn.edges` writes it over the bytes that it looks for."""
_MARKED_RUN: Final = re.compile(b"(\xff\xff*)")


class ValuePage(NamedTuple):
    """The values of several runs of offsets.

    Run n begins at offset `starts[n]`, and has the values from `edges[n]` to `edges[n + 1]`. For example, `starts`
    [10, 50] and `edges` [0, 2, 3] say that the three `values` belong to the offsets 10, 11 and 50.
    """

    starts: "array[int]"
    edges: "array[int]"
    values: "array[int]"

    @property
    def stop(self) -> int:
        return self.starts[-1] + self.edges[-1] - self.edges[-2]

    @property
    def size(self) -> int:
        return sum([len(each) * each.itemsize for each in self])

    def runs(self, first: int = 0) -> Iterator[ValueRun]:
        """Yield its runs, from run number `first` on."""
        starts, edges, values = self
        for at in range(first, len(starts)):
            base = starts[at] - edges[at]
            yield values, base, starts[at], base + edges[at + 1]


def _fits(values: int, runs: int) -> bool:
    """Whether so many values and runs fit in one page."""
    return values <= PAGE_VALUES and runs <= PAGE_RUNS


def _paged(runs: Iterable[ValueRun]) -> list[ValuePage]:
    """Copy ascending runs into new pages."""
    pages: list[ValuePage] = []
    for values, base, first, stop in runs:
        for start in range(first, stop, PAGE_VALUES):
            some = values[start - base : min(start + PAGE_VALUES, stop) - base]
            if not pages or not _fits(len(pages[-1].values) + len(some), len(pages[-1].starts) + 1):
                pages.append(ValuePage(array("Q"), array("H", (0,)), values[:0]))
            page = pages[-1]
            page.starts.append(start)
            page.values.extend(some)
            page.edges.append(len(page.values))
    return pages


def _without(page: ValuePage, gone: RangeSet) -> list[ValuePage]:
    """Return the pages that replace this one when the offsets in `gone` are dropped."""
    if gone.first_missing(page.starts[0]) >= page.stop:
        return []
    if not any(gone.overlaps(start, stop) for _, _, start, stop in page.runs()):
        return [page]
    return _paged(
        (values, base, *part) for values, base, start, stop in page.runs() for part in gone.missing(start, stop)
    )


class SparseValues:
    """Pages of ascending, disjoint runs."""

    __slots__ = ("_stops", "pages", "size")

    def __init__(self) -> None:
        self.pages: list[ValuePage] = []
        self._stops: list[int] = []
        """The offset after each page, for binary searches."""
        self.size = 0
        """The size of all pages, in bytes."""

    def frozen(self) -> "SparseValues":
        """A copy that shares the pages, and that later changes do not reach."""
        found = SparseValues()
        found.pages = self.pages.copy()
        found._stops = self._stops.copy()
        found.size = self.size
        return found

    def get(self, offset: int) -> int:
        """Return the offset's value, or 0 if it has none."""
        number = bisect_right(self._stops, offset)
        if number == len(self.pages):
            return 0
        starts, edges, values = self.pages[number]
        at = bisect_right(starts, offset)
        position = edges[at - 1] + offset - starts[at - 1]
        return values[position] if at and position < edges[at] else 0

    def runs(self, start: int, stop: int) -> Iterator[ValueRun]:
        """The parts of [start, stop) that have values, ascending. They may be adjacent."""
        for number in range(bisect_right(self._stops, start), len(self.pages)):
            page = self.pages[number]
            first_run = max(bisect_right(page.starts, start) - 1, 0)
            for values, base, low, high in page.runs(first_run):
                if max(low, start) >= stop:
                    return
                if high > start:
                    yield values, base, max(low, start), min(high, stop)

    def runs_backwards(self, start: int, stop: int) -> Iterator[ValueRun]:
        """Yield the same parts as `runs`, descending."""
        last_page = min(bisect_left(self._stops, stop), len(self.pages) - 1)
        for number in range(last_page, -1, -1):
            page = self.pages[number]
            if page.stop <= start:
                return
            runs = self.runs(max(page.starts[0], start), min(page.stop, stop))
            yield from reversed(list(runs))

    def extend(self, runs: Iterable[ValueRun]) -> None:
        """Copy runs that are above all others."""
        self._merge(len(self.pages), len(self.pages), _paged(runs))

    def remove(self, gone: RangeSet) -> None:
        """Drop the values of these offsets, where there are any."""
        done = 0
        for start, stop in gone:
            if stop <= done:
                continue
            low = bisect_right(self._stops, max(start, done))
            high = bisect_left(self._stops, stop) + 1
            old = self.pages[low:high]
            if not old:
                return
            done = old[-1].stop
            self._merge(low, high, [new for page in old for new in _without(page, gone)])

    def forget_below(self, offset: int) -> None:
        """Drop the pages that are wholly below `offset`."""
        count = bisect_right(self._stops, offset)
        if count:
            self._replace(0, count, [])

    def _merge(self, low: int, high: int, pages: list[ValuePage]) -> None:
        """Replace the pages numbered [low, high), and join neighbours that fit in one page."""
        before = max(low - 1, 0)
        merged: list[ValuePage] = []
        for page in *self.pages[before:low], *pages, *self.pages[high : high + 1]:
            pair = [*merged[-1:], page]
            values = sum(len(each.values) for each in pair)
            runs = sum(len(each.starts) for each in pair)
            if merged and _fits(values, runs):
                merged[-1:] = _paged(run for each in pair for run in each.runs())
            else:
                merged.append(page)
        self._replace(before, high + 1, merged)

    def _replace(self, low: int, high: int, pages: list[ValuePage]) -> None:
        """Replace the pages numbered [low, high), and update what is derived from them."""
        self.size -= sum([page.size for page in self.pages[low:high]])
        self.size += sum([page.size for page in pages])
        self.pages[low:high] = pages
        self._stops[low:high] = [page.stop for page in pages]

    def encoded(self) -> SnapshotChunks:
        pages = self.pages.copy()
        return row_chunks(len(pages), lambda: (list(map(bytes, page)) for page in pages), size=1)

    def restore(self, code: str, stored: SnapshotChunks | Iterable[Any]) -> Steps:
        """Load the result of `encoded`, whose values have this type code."""
        for rows in read_rows(stored):
            pages = [ValuePage._make(map(array, ("Q", "H", code), row)) for row in rows]
            self._replace(len(self.pages), len(self.pages), pages)
            yield


@dataclass(slots=True)
class ScanBudget:
    """The work that the current command has left.

    A group's queues share it, or a command for many partitions or receives would stall the group.
    """

    left: int = 0

    def refill(self) -> None:
        """Begin a command. Nothing is carried over, because snapshots do not store the budget."""
        self.left = SCAN_WORK


@cache
def _run_of(value: int) -> re.Pattern[bytes]:
    """Return the pattern for a run of this byte value."""
    return re.compile(re.escape(bytes([value])) + b"+")


@cache
def _short_run_of(value: int) -> re.Pattern[bytes]:
    """Return the pattern for a run of at most 256, so that a match never reads a whole backlog."""
    # A literal first byte makes the search several times faster.
    return re.compile(re.escape(bytes([value])) * 2 + b"{0,255}")


class MessageColumn:
    """One number for each message from a first offset on."""

    __slots__ = ("_base", "_dense", "_first", "_sparse", "_values")

    def __init__(self, code: Literal["B", "Q", "q"], first: int = 0) -> None:
        self._values: array[int] = array(code)
        """Snapshots share the array, so it only grows, or is replaced."""
        self._base = first
        """The offset to which `_values[0]` belongs."""
        self._first = first
        """The lowest offset that may be read."""
        self._dense = first
        """The array is read from this offset on."""
        self._sparse: SparseValues | None = None
        """The values in [_first, _dense), unless that is empty."""

    @property
    def first(self) -> int:
        """The lowest offset that may be read."""
        return self._first

    @property
    def size(self) -> int:
        """Its size in a snapshot, in bytes."""
        size = (len(self._values) - (self._dense - self._base)) * self._values.itemsize
        return size + (self._sparse.size if self._sparse else 0)

    def encoded(self) -> tuple[Any, ...]:
        folded = [(self._dense, self._sparse.encoded())] if self._sparse else []
        return self._first, array_chunks(self._values, self._dense - self._base), *folded

    def restore(
        self, first: int, values: SnapshotChunks | bytes, folded: tuple[int, SnapshotChunks] | None = None
    ) -> Steps:
        """Load the result of `encoded` into an empty column."""
        self._first = first
        self._base = first
        self._dense = first
        if folded:
            dense, pages = folded
            self._base = dense
            self._dense = dense
            self._sparse = SparseValues()
            yield from self._sparse.restore(self._values.typecode, pages)
        for part in read_bytes(values):
            self._values.frombytes(part)
            yield

    def append(self, values: Iterable[int]) -> None:
        self._values.extend(values)

    def get(self, offset: int) -> int:
        """The value, or 0 below `first`."""
        if offset >= self._dense:
            return self._values[offset - self._base]
        return self._sparse.get(offset) if self._sparse and offset >= self._first else 0

    __getitem__ = get

    def values(self, start: int, stop: int) -> list[int]:
        """Return the values of [start, stop), with 0 for those that were dropped."""
        if start >= self._dense:
            return self._values[start - self._base : stop - self._base].tolist()
        found = [0] * (stop - start)
        for values, base, low, high in self._stored(start, stop):
            found[low - start : high - start] = values[low - base : high - base]
        return found

    def arrays(self) -> list["array[int]"]:
        """All values, to be changed in place before any snapshot shares them."""
        return [self._values, *(page.values for page in (self._sparse or SparseValues()).pages)]

    def _stored(self, start: int, stop: int) -> Iterator[ValueRun]:
        """The parts of [start, stop) that have values, ascending."""
        if self._sparse:
            yield from self._sparse.runs(max(start, self._first), stop)
        start = max(start, self._dense)
        if start < stop:
            yield self._values, self._base, start, stop

    def _backwards(self, start: int, stop: int) -> Iterator[tuple[int, bytes]]:
        """Yield the stored values of [start, stop) as (first offset, bytes), in short pieces and descending."""
        dense = max(start, self._dense)
        for high in range(stop, dense, -_PIECE):
            low = max(high - _PIECE, dense)
            yield low, self._bytes(low, high)
        if self._sparse:
            for values, base, low, high in self._sparse.runs_backwards(max(start, self._first), stop):
                yield low, values[low - base : high - base].tobytes()

    def skip_folded(self, start: int, stop: int, step: int = 1) -> int:
        """Advance `start` by whole steps over dropped values, staying below `stop`."""
        if not self._sparse or start >= min(self._dense, stop):
            return start
        kept = next((low for _, _, low, _ in self._stored(start, stop)), stop - 1)
        return kept - (kept - start) % step

    def last_with(self, value: int, stop: int, most: int) -> list[int]:
        """The last `most` offsets below `stop` that have this value, descending."""
        size = self._values.itemsize
        wanted = array(self._values.typecode, (value,)).tobytes()
        found: list[int] = []
        for start, piece in self._backwards(0, stop):
            end = len(piece)
            while (at := piece.rfind(wanted, 0, end)) >= 0:
                if at % size == 0:  # Otherwise the bytes belong to two values.
                    found.append(start + at // size)
                end = at + size - 1
            if len(found) >= most:
                break
        return found[:most]

    def run_end(self, start: int, stop: int) -> int:
        """The first offset in (start, stop) whose value differs from that at `start`, or `stop`."""
        if start < self._dense:
            return next((at for at in range(start, stop) if self[at] != self[start]), stop)
        values = self._values
        base = self._base
        value = values[start - base]
        while start < stop and values[start - base] == value:
            start += 1
        return start

    def take(self, value: int, start: int, stop: int, count: int, taken: list[SpanFields]) -> int:
        """Append the first `count` messages of [start, stop) that have this byte value.

        Returns the offset of the next such message, or `stop`.
        """
        if start < self._dense:
            return self._take_folded(value, start, stop, count, taken)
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

    def _take_folded(self, value: int, start: int, stop: int, count: int, taken: list[SpanFields]) -> int:
        """Do the work of `take` for a range that begins in the folded part."""
        for low, high in self.where(value, start, stop):
            if count:
                taken.append((low, min(high, low + count), 0, 0, ()))
            if high - low > count:
                return low + count
            count -= high - low
        return stop

    def edges(self, value: int, start: int, stop: int, count: int) -> list[int]:
        """Find the first `count` messages of [start, stop) with this byte value, which must exist.

        Returns their runs as start, stop, start, stop and so on. For example, the first three with the value 2 in
        `0 2 2 1 2 2` are marked as `0 ff ff 1 ff`. Splitting that at the marked runs gives parts of the lengths 1,
        2, 1 and 1, whose running totals are the edges 1, 3, 4, 5.
        """
        if start < self._dense:
            taken: list[SpanFields] = []
            self._take_folded(value, start, stop, count, taken)
            return [edge for part in joined(as_spans(taken)) for edge in part]
        byte = bytes([value])
        size = 8 * count
        edges: list[int] = []
        while count:
            assert start < stop, "the range has too few such messages"
            end = min(start + size, stop)
            # Mark the wanted messages, and split at their runs. The lengths add up to the edges.
            marked = self._bytes(start, end).replace(byte, _MARK, count)
            parts = _MARKED_RUN.split(marked[: marked.rfind(_MARK) + 1])
            found = list(accumulate(map(len, parts), initial=start))[1:-1]
            if edges and found and edges[-1] == found[0]:  # A run continues from the last piece.
                del edges[-1], found[0]
            edges += found
            count -= marked.count(_MARK)
            start = end
            size *= 2
        return edges

    def find(self, value: int, start: int, stop: int) -> int:
        """The first offset in [start, stop) with this byte value, or `stop`."""
        if start < self._dense:
            first, _ = next(self.where(value, start, stop), (stop, stop))
            return first
        base = self._base
        found = _short_run_of(value).search(self._values, start - base, stop - base)
        return stop if found is None else base + found.start()

    def end_of_last(self, value: int, start: int, stop: int) -> int:
        """The offset after the last one in [start, stop) with this byte value, or `start`."""
        for begin, piece in self._backwards(start, stop):
            at = piece.rfind(value)
            if at >= 0:
                return begin + at + 1
        return start

    def grouped(self, spans: list[MessageSpan], groups: int) -> list[list[MessageSpan]]:
        """The spans by value, split where it changes. Values are below `groups`."""
        found: list[list[MessageSpan]] = [[] for _ in range(groups)]
        values = self._values
        base = self._base
        dense = self._dense - self._base
        for span in spans:
            low = span.start - base
            high = span.stop - base
            if low >= dense and (high - low == 1 or values[low:high].count(values[low]) == high - low):
                found[values[low]].append(span)
            else:
                _, _, count, failures, history = span
                for start, stop, value in self.runs(span.start, span.stop):
                    found[value].append(MessageSpan(start, stop, count, failures, history))
        return found

    def runs(self, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        """Split [start, stop) into runs of equal value: (start, stop, value)."""
        if start < self._dense:
            yield from self._folded_runs(start, stop)
            return
        if stop - start == 1:
            yield start, stop, self._values[start - self._base]
            return
        for value, equal in groupby(self._values[start - self._base : stop - self._base]):
            end = start + len(list(equal))
            yield start, end, value
            start = end

    def _folded_runs(self, start: int, stop: int) -> list[tuple[int, int, int]]:
        """Do the work of `runs` for a range that begins in the folded part. Dropped values are in no run."""
        found: list[tuple[int, int, int]] = []
        last_end = None
        last_value = None
        for values, base, low, high in self._stored(start, stop):
            end = low
            for value, equal in groupby(values[low - base : high - base]):
                begin = end
                if last_end == end and last_value == value:  # The run continues from another part.
                    begin, _, _ = found.pop()
                end += len(list(equal))
                found.append((begin, end, value))
                last_end = end
                last_value = value
        return found

    def count(self, value: int, start: int, stop: int) -> int:
        """The number of messages in [start, stop) with this value. For byte columns only."""
        if start >= self._dense:
            return self._bytes(start, stop).count(value)
        return sum([piece.count(value) for _, piece in self._backwards(start, stop)])

    def where(self, value: int, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The runs in [start, stop) with this value, ascending; long ones are split. For byte columns only."""
        pattern = _run_of(value)
        for values, base, low, high in self._stored(start, stop):
            for begin in range(low, high, _PIECE):
                piece = values[begin - base : min(begin + _PIECE, high) - base]
                for found in pattern.finditer(piece):
                    yield begin + found.start(), begin + found.end()

    def _bytes(self, start: int, stop: int) -> bytes:
        """Return the values of [start, stop) as bytes. `start` must be in the array."""
        return self._values[start - self._base : max(stop, start) - self._base].tobytes()

    def forget_below(self, offset: int) -> None:
        """Drop the values below `offset`."""
        if offset >= self._dense:
            self._first = offset
            self._sparse = None
            self._begin_array(offset)
        elif self._sparse and offset > self._first:
            self._first = offset
            self._sparse.forget_below(offset)

    def fold(self, gone: RangeSet) -> None:
        """Drop the values of these offsets. It stops after moving `MOVED_VALUES`; another call does the rest."""
        if self._sparse:
            self._sparse.remove(gone)
        end = self._dense
        left = MOVED_VALUES
        kept: list[ValueRun] = []
        for start, stop in gone.covered(end, self._base + len(self._values)):
            kept.append((self._values, self._base, end, min(start, end + left)))
            if start - end > left:
                end += left
                break
            left -= start - end
            end = stop
        if kept:
            self._sparse = self._sparse or SparseValues()
            self._sparse.extend(kept)
            self._begin_array(end)

    def jump_to(self, stop: int) -> None:
        """Let the next value belong to the offset `stop`. The present ones move to the folded part."""
        end = self._base + len(self._values)
        if self._dense < end:
            self._sparse = self._sparse or SparseValues()
            self._sparse.extend([(self._values, self._base, self._dense, end)])
        if self._sparse is None:
            self._first = stop
        self._values = self._values[:0]
        self._base = stop
        self._dense = stop

    def _begin_array(self, offset: int) -> None:
        """Stop reading the array below `offset`."""
        self._dense = offset
        # Shrink once half is unused, so that each value is moved once on average.
        if 2 * (offset - self._base) > len(self._values):
            self._values = self._values[offset - self._base :]
            self._base = offset


class MessageTraits:
    """The columns of one partition; None for those that its ordering does not use."""

    __slots__ = ("is_stepped", "keys", "levels", "scan_budget", "times")

    def __init__(self, *, keys: bool, levels: bool, times: bool) -> None:
        self.keys = MessageColumn("Q") if keys else None
        """Hashes of keys; 0 for a message without a key."""
        self.levels = MessageColumn("B") if levels else None
        """Priorities, capped at the queue's highest."""
        self.times = MessageColumn("q") if times else None
        """Producer timestamps."""
        self.is_stepped = False
        """Whether feature level 3 is active, which the ready queues need to know. Not in snapshots."""
        self.scan_budget: ScanBudget | None = None
        """The group's budget for scanning by key; None below feature level 8. Not in snapshots."""

    @property
    def size(self) -> int:
        return sum(column.size for column in (self.keys, self.levels, self.times) if column)

    def fold(self, gone: RangeSet) -> None:
        """Drop the values of messages that no subscription, even a later one, can receive again."""
        for column in (self.keys, self.levels, self.times):
            if column is not None:
                column.fold(gone)

    def jump_to(self, stop: int) -> None:
        for column in (self.keys, self.levels, self.times):
            if column is not None:
                column.jump_to(stop)

    def requeue_work(self, spans: list[MessageSpan]) -> int:
        """Return the work of requeuing these runs. With keys, each message may go to a FIFO of its own."""
        return len(spans) if self.keys is None else sum([span.stop - span.start for span in spans])

    def reach(self, ranges: Iterable[tuple[int, int]], stop: int, most: int) -> tuple[int, int]:
        """Limit the work of making ascending ranges ready: return an end, at most `stop`, and the spans below it.

        A ready queue splits a range into spans wherever the key or the priority changes. Below the end, that makes
        at most `most` spans.
        """
        spans = 0
        levels = self.levels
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
        return [None if column is None else column.encoded() for column in (self.keys, self.levels, self.times)]

    def restore(self, encoded: list[Any]) -> Steps:
        """Replace the columns with those of `encoded`."""
        keys, levels, times = encoded
        self.keys = None if keys is None else MessageColumn("Q")
        self.levels = None if levels is None else MessageColumn("B")
        self.times = None if times is None else MessageColumn("q")
        for column, stored in zip((self.keys, self.levels, self.times), encoded, strict=True):
            if column is not None:
                yield from column.restore(*stored)

    def forget_below(self, offset: int) -> None:
        for column in (self.keys, self.levels, self.times):
            if column is not None:
                column.forget_below(offset)
