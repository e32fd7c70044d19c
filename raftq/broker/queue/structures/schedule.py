"""Offset ranges, each with a time that was set when it was published, indexed both by time and by offset.

A partition (`state.timers`) has one schedule each of due times, expiry times and arrival times. They apply to
all subscriptions, even those created later.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, takewhile
from operator import itemgetter
from struct import Struct
from typing import Any, Final

from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, as_array, batches, combine, separate
from raftq.broker.queue.structures.packed_rows import IntegerRows, Integers, PackedRows
from raftq.broker.queue.structures.ranges import RangeSet

Entry = tuple[int, int, int]
"""(time, start, stop)"""
_START: Final = 1
_STOP: Final = 2
"""The positions of the offsets in an `Entry`."""

_CLEARED_MIN: Final = 1_024
"""A smaller schedule is not worth scanning for needless entries."""
_ROW: Final = Struct(">3Q")
_NO_ENTRIES: Final = SnapshotChunks((), as_array(0))
_OFFSET_COLUMNS: Final = itemgetter(1, 2, 0)
"""Reorders (time, start, length) to (start, length, time)."""
_start_of_row: Final = itemgetter(0)
_DUE: Final = 2
"""The position of the time in a row of `_by_offset`."""


class OffsetSchedule:
    """A set of (time, start, stop) entries with disjoint offset ranges."""

    __slots__ = ("_by_offset", "_by_time", "_clear_at", "_scanned", "waiting")

    def __init__(self) -> None:
        self._by_time = IntegerRows(3, unique=2)
        """(time, start, length)"""
        self._by_offset = IntegerRows(3, unique=1)
        """(start, length, time)"""
        self._clear_at = _CLEARED_MIN
        """The size at which the next scan begins. It affects the contents, so snapshots store it."""
        self._scanned = 0
        """The offset at which `forget_some` continues its scan; 0 between scans."""
        self.waiting = RangeSet()
        """The offsets of all entries."""

    def __len__(self) -> int:
        return len(self._by_time)

    def __iter__(self) -> Iterator[Entry]:
        """Iterate over the entries by time."""
        return _entries(self._by_time.packed)

    @property
    def is_unused(self) -> bool:
        """Whether it equals a new schedule."""
        return not self._by_time and self._clear_at == _CLEARED_MIN and not self._scanned

    def add(self, entries: Sequence[Entry]) -> None:
        """Add entries. Their times must not be negative."""
        if entries:
            rows = _time_rows(entries)
            self._by_time.add(rows)
            rows = _offset_rows(rows)
            self._by_offset.add(rows)
            for start, stop in _joined(rows):
                self.waiting.add(start, stop)

    def add_each(self, entries: Sequence[Entry]) -> None:
        """Add entries so that a snapshot has the same chunks as if they had been added one at a time."""
        while entries:
            capacity = min(self._by_time.packed.buffer_room, self._by_offset.packed.buffer_room)
            self.add(entries[:capacity])
            entries = entries[capacity:]

    def remove(self, entries: Sequence[Entry]) -> None:
        if entries:
            rows = _time_rows(entries)
            self._by_time.remove(rows)
            self._remove_by_offset(_offset_rows(rows))

    def _remove_by_offset(self, rows: list[Integers]) -> None:
        self._by_offset.remove(rows)
        remove = self.waiting.remove
        for start, stop in _joined(rows):
            remove(start, stop)

    def remove_first_part(self, entry: Entry, stop: int) -> None:
        """Remove an entry's messages below `stop`."""
        time, _, entry_stop = entry
        self.remove([entry])
        if stop < entry_stop:
            self.add([(time, stop, entry_stop)])

    def replace(self, entries: list[Entry]) -> None:
        """Replace all entries. `waiting` stays the same object, because ready queues refer to it."""
        self._by_time = IntegerRows(3, unique=2)
        self._by_offset = IntegerRows(3, unique=1)
        self.waiting.forget_below(1 << 64)
        self.add(entries)

    def since(self, time: int) -> Iterator[Entry]:
        """The entries from `time` on."""
        rows = self._by_time.since((max(time, 0),))
        return ((time, start, start + length) for time, start, length in rows)

    def overlapping(self, start: int, stop: int) -> Iterator[Entry]:
        """The entries with a message in [start, stop), by offset."""
        rows = self._by_offset.overlapping(start, stop)
        return ((time, low, low + length) for low, length, time in rows)

    def due_within(self, start: int, stop: int, time: int) -> list[tuple[int, int]]:
        """The ascending ranges within [start, stop) that are due at `time`."""
        ranges = _joined(self._due_rows(start, stop, time))
        return [(max(low, start), min(high, stop)) for low, high in ranges]

    def pop_within(self, start: int, stop: int, time: int) -> list[tuple[int, int]]:
        """Remove and return the ranges of `due_within`. The rest of an entry keeps its time."""
        rows = self._due_rows(start, stop, time)
        self._by_time.remove([(due, low, length) for low, length, due in rows])
        self._remove_by_offset(rows)
        # Put back what the first and the last row have outside [start, stop).
        self.add([(due, low, start) for low, _, due in rows[:1] if low < start])
        self.add([(due, stop, low + length) for low, length, due in rows[-1:] if low + length > stop])
        return [(max(low, start), min(high, stop)) for low, high in _joined(rows)]

    def _due_rows(self, start: int, stop: int, time: int) -> list[Integers]:
        return [row for row in self._by_offset.overlapping(start, stop) if row[_DUE] <= time]

    def first(self) -> Entry | None:
        row = self._by_time.first()
        if row is None:
            return None
        time, start, length = row
        return time, start, start + length

    def pop(self) -> tuple[int, int]:
        """Remove and return the earliest range."""
        first = self.first()
        assert first is not None, "the schedule is not empty"
        self.remove([first])
        _, start, stop = first
        return start, stop

    def pop_until(self, time: int, most: int) -> list[tuple[int, int]]:
        """Remove the first `most` ranges that are due at `time`, and return them sorted by offset."""
        rows = _offset_rows(self._by_time.take_below((max(time + 1, 0),), most))
        self._remove_by_offset(rows)
        return [(start, start + length) for start, length, _ in rows]

    def _drop_leading(self, is_gone: Callable[[int, int], bool], most: int | None) -> None:
        first = self.first()
        if first is not None and is_gone(first[_START], first[_STOP]):
            gone = takewhile(lambda entry: is_gone(entry[_START], entry[_STOP]), self.since(0))
            self.remove(list(islice(gone, most)))

    def forget(self, is_gone: Callable[[int, int], bool], all_needed: Callable[[], bool] | None = None) -> None:
        """Drop the entries of messages that are no longer needed, so that they cause no ticks.

        Leading entries are dropped at once, and the others whenever the schedule has doubled in size. That
        full scan is skipped if `all_needed` returns true. From feature level 3, `forget_some` replaces this.
        """
        self._drop_leading(is_gone, None)
        if len(self) < self._clear_at:
            return
        if all_needed is None or not all_needed():
            self.remove([entry for entry in self if is_gone(entry[_START], entry[_STOP])])
        self._clear_at = max(_CLEARED_MIN, 2 * len(self))

    def forget_some(self, is_gone: Callable[[int, int], bool], most: int) -> None:
        """Do a bounded part of `forget`: drop up to `most` leading entries, and scan up to `most` others."""
        self._drop_leading(is_gone, most)
        if not self._scanned and len(self) < self._clear_at:
            return
        entries = list(islice(self.overlapping(self._scanned, (1 << 64) - 1), most))
        self.remove([entry for entry in entries if is_gone(entry[_START], entry[_STOP])])
        if len(entries) == most:
            _, _, self._scanned = entries[-1]
        else:
            self._scanned = 0
            self._clear_at = max(_CLEARED_MIN, 2 * len(self))

    def additions_before_cleanup(self, is_gone: Callable[[int, int], bool]) -> int:
        """The number of needed entries that can be added before `forget_some` changes anything."""
        first = self.first()
        if self._scanned or (first is not None and is_gone(first[_START], first[_STOP])):
            return 0
        return max(self._clear_at - len(self), 0)

    def encoded(self) -> list[Any]:
        entries = _NO_ENTRIES
        if self:
            by_time = self._by_time.packed.encoded(_entries)
            by_offset = self._by_offset.packed.encoded(_entries)
            entries = combine([by_time, by_offset, *self.waiting.chunks()], by_time.inline)
        return [self._clear_at, entries, *([self._scanned] if self._scanned else [])]

    def restore(self, clear_at: int, entries: SnapshotChunks | Iterable[Entry], scanned: int = 0) -> Steps:
        """Load the result of `encoded` into an empty schedule."""
        self._clear_at = clear_at
        self._scanned = scanned
        if not isinstance(entries, SnapshotChunks):
            for some in batches(entries):
                self.add(some)
                yield
        elif entries.parts:
            by_time, by_offset, starts, stops = separate(entries)
            yield from self._by_time.packed.restore(by_time)
            yield from self._by_offset.packed.restore(by_offset)
            yield from self.waiting.restore(starts, stops)


def _time_rows(entries: Iterable[Entry]) -> list[Integers]:
    return [(time, start, stop - start) for time, start, stop in entries]


def _offset_rows(time_rows: Iterable[Integers]) -> list[Integers]:
    """Rows of `_by_time` as ascending rows of `_by_offset`."""
    return sorted(map(_OFFSET_COLUMNS, time_rows), key=_start_of_row)


def _entries(by_time: PackedRows) -> Iterator[Entry]:
    for numbers, _ in by_time:
        time, start, length = _ROW.unpack(numbers)
        yield time, start, start + length


def _joined(rows: Iterable[Integers]) -> Iterator[tuple[int, int]]:
    """The ranges that ascending rows of `_by_offset` cover."""
    low = high = 0
    for start, length, _ in rows:
        if start != high:
            if low < high:
                yield low, high
            low = start
        high = start + length
    if low < high:
        yield low, high
