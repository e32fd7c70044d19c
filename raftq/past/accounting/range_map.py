"""A map from offsets to values, stored as runs of adjacent offsets with one value."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Final, Generic, TypeVar

Value = TypeVar("Value")

_PAGE_BITS: Final = 12
"""No run crosses a page of 4,096 offsets, so that a change never moves more than a page's runs."""


class RangeMap(Generic[Value]):
    """The runs are (start, stop, value). Adjacent runs may have equal values."""

    __slots__ = ("_pages", "count")

    def __init__(self, runs: Iterable[tuple[int, int, Value]] = ()) -> None:
        self._pages: dict[int, list[tuple[int, int, Value]]] = {}
        self.count = 0
        """The number of offsets that have a value."""
        for start, stop, value in runs:
            self.put(start, stop, value)

    def __iter__(self) -> Iterator[tuple[int, int, Value]]:
        for number in sorted(self._pages):
            yield from self._pages[number]

    def put(self, start: int, stop: int, value: Value) -> None:
        """Give [start, stop) this value, in place of any other."""
        self.take(start, stop)
        self.count += stop - start
        while start < stop:
            number = start >> _PAGE_BITS
            end = min(stop, number + 1 << _PAGE_BITS)
            page = self._pages.setdefault(number, [])
            page.insert(bisect_left(page, (start,)), (start, end, value))
            start = end

    def within(self, start: int, stop: int) -> list[tuple[int, int, Value]]:
        """The runs in [start, stop), cut to it and ascending."""
        found = []
        for number in self._page_numbers(start, stop):
            page = self._pages[number]
            first, end = _overlapping(page, start, stop)
            for low, high, value in page[first:end]:
                found.append((max(low, start), min(high, stop), value))
        return found

    def pieces(self, start: int, stop: int, default: Value) -> list[tuple[int, int, Value]]:
        """Like `within`, with `default` for the gaps."""
        found = []
        for low, high, value in self.within(start, stop):
            if start < low:
                found.append((start, low, default))
            found.append((low, high, value))
            start = high
        if start < stop:
            found.append((start, stop, default))
        return found

    def take(self, start: int, stop: int) -> list[tuple[int, int, Value]]:
        """Remove and return the runs of `within`."""
        taken = []
        for number in self._page_numbers(start, stop):
            page = self._pages[number]
            first, end = _overlapping(page, start, stop)
            rests = []
            for low, high, value in page[first:end]:
                if low < start:
                    rests.append((low, start, value))
                if stop < high:
                    rests.append((stop, high, value))
                inside = (max(low, start), min(high, stop), value)
                self.count -= inside[1] - inside[0]
                taken.append(inside)
            page[first:end] = rests
            if not page:
                del self._pages[number]
        return taken

    def _page_numbers(self, start: int, stop: int) -> list[int]:
        if not self.count or start >= stop:
            return []
        first = start >> _PAGE_BITS
        last = stop - 1 >> _PAGE_BITS
        if first == last:
            return [first] if first in self._pages else []
        if last - first > len(self._pages):
            return sorted(number for number in self._pages if first <= number <= last)
        return [number for number in range(first, last + 1) if number in self._pages]


def _overlapping(page: list[tuple[int, int, Value]], start: int, stop: int) -> tuple[int, int]:
    """The slice of a page whose runs overlap [start, stop)."""
    first = bisect_left(page, (start,))
    if first and page[first - 1][1] > start:
        first -= 1
    return first, bisect_left(page, (stop,), first)
