"""What happens to ranges of messages at a time that was set when they were published.

One schedule of a partition says from when on messages are ready, another until when they are worth
anything. Both are facts of the messages and hold for every subscription, also for one made later.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from operator import itemgetter
from struct import Struct
from typing import Any, Final

import cbor2

from raftq.queue.ranges import RangeSet
from raftq.queue.sorted_rows import SortedRows, decode_rows

_Entry = tuple[int, int, int]
"""(time, start, stop)"""

_CLEARED_MIN: Final = 1_024
"""Below this many entries clearing out is not worth its while."""


_ROW: Final = Struct(">HQBIBI")
"""The row of an entry whose time takes eight bytes, and whose offsets take four."""
_BOUNDS: Final = itemgetter(1, 2)
_DECODED_TOGETHER: Final = 1_024


def _rows(entries: Iterable[_Entry]) -> list[bytes]:
    pack = _ROW.pack
    return [
        pack(0x831B, time, 0x1A, start, 0x1A, stop)
        if 1 << 16 <= start < stop < 1 << 32 <= time < 1 << 64
        else cbor2.dumps((time, start, stop))
        for time, start, stop in entries
    ]


class Schedule:
    """Entries by time. Invariant: `waiting` has the messages of all entries."""

    __slots__ = ("_clear_at", "_rows", "waiting")

    def __init__(self) -> None:
        self._rows = SortedRows()
        self._clear_at = _CLEARED_MIN
        """With so many entries it is time to look at all. In snapshots, as what is here is."""
        self.waiting = RangeSet()

    def __len__(self) -> int:
        return len(self._rows)

    def add(self, entries: list[_Entry]) -> None:
        """Fastest if their offsets ascend. Times are not negative."""
        if entries:
            self._rows.add(_rows(entries))
            self._add_waiting(entries)

    def _add_waiting(self, entries: list[_Entry]) -> None:
        low = high = 0
        for _, start, stop in entries:
            if start != high:
                if low < high:
                    self.waiting.add(low, high)
                low = start
            high = stop
        if low < high:
            self.waiting.add(low, high)

    def first(self) -> _Entry | None:
        return tuple(cbor2.loads(self._rows.first())) if self._rows else None

    def pop(self) -> tuple[int, int]:
        """The range whose time is first."""
        _, start, stop = cbor2.loads(*self._rows.remove(1))
        self.waiting.remove(start, stop)
        return start, stop

    def pop_until(self, time: int, most: int) -> list[tuple[int, int]]:
        """The first `most` ranges that are due at `time`, by offset."""
        due = self._rows.remove(most, high=cbor2.dumps((time + 1, 0, 0)))
        ranges = sorted(map(_BOUNDS, decode_rows(due)), key=itemgetter(0))
        for start, stop in ranges:
            self.waiting.remove(start, stop)
        return ranges

    def forget(
        self, is_gone: Callable[[int, int], bool], all_needed: Callable[[], bool] | None = None
    ) -> None:
        """Drops entries of messages that nobody needs any more: no time has to pass for them. The first ones
        at once; those behind one that is needed for long when they may have become the greater part.
        `all_needed` may spare that search.
        """
        while (first := self.first()) is not None and is_gone(*first[1:]):
            self.pop()
        if len(self._rows) < self._clear_at:
            return
        if all_needed is None or not all_needed():
            kept = []
            for row, (_, start, stop) in zip(self._rows, self, strict=True):
                if is_gone(start, stop):
                    self.waiting.remove(start, stop)
                else:
                    kept.append(row)
            self._rows = SortedRows(kept)
        self._clear_at = max(_CLEARED_MIN, 2 * len(self._rows))

    def __iter__(self) -> Iterator[_Entry]:
        """By time."""
        rows = iter(self._rows)
        while some := list(islice(rows, _DECODED_TOGETHER)):
            yield from map(tuple, decode_rows(some))

    def encoded(self) -> list[Any]:
        return [self._clear_at, self._rows.encoded()]

    def restore(self, clear_at: int, entries: list[_Entry]) -> None:
        """What `encoded` gave, into an empty schedule."""
        self._clear_at = clear_at
        self._rows = SortedRows(_rows(entries))
        self._add_waiting(sorted(entries, key=itemgetter(1)))
