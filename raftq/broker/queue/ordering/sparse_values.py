"""Stores a value (key hash, priority or timestamp) for scattered offsets, at 10 bytes extra for each run of them.

`traits.MessageColumn` moves the values of old messages here when most messages around them are no longer needed.

Pages are immutable, so snapshots share them. Where they end depends only on the log, and is part of the state.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps
from raftq.broker.queue.structures.deferred import read_rows, row_chunks
from raftq.broker.queue.structures.ranges import RangeSet

PAGE_VALUES = 4_096
PAGE_RUNS = 128

ValueRun = tuple["array[int]", int, int, int]
"""(values, base, start, stop): each offset in [start, stop) has the value at position offset - base."""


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
