"""Stores the failed messages of one subscription that wait out a backoff or a nack's delay before their retry.

They are kept as spans (runs of adjacent messages with one delivery history) in compressed rows, by offset and
by due time. TICK pops those that are due, and makes them ready.
"""

from collections.abc import Iterable, Iterator
from itertools import compress, islice, repeat
from operator import ge
from struct import Struct
from typing import Any, Final

from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, batches
from raftq.broker.queue.structures.packed_rows import PackedRows, Row
from raftq.broker.queue.structures.spans import (
    MessageSpan,
    SpanRows,
    bounds,
    read_row,
    read_spans,
    read_times,
    span_row,
)

_DUE: Final = Struct(">QQ")
"""Due time and first offset."""
BEHIND_SPANS = 64
"""With more spans than this overdue, they wake by offset, which decompresses each chunk once for many."""


def _due_row(due: int, start: int) -> Row:
    return _DUE.pack(due, start), b""


def _read_due(row: Row) -> tuple[int, int]:
    """Decode a row of `_due_row`."""
    numbers, _ = row
    return _DUE.unpack(numbers)


def _timed(rows: Iterable[Row]) -> Iterator[tuple[int, MessageSpan]]:
    return ((due, span) for span, due, _, _ in map(read_row, rows))


def _by_due(spans: SpanRows, order: PackedRows) -> Iterator[tuple[int, MessageSpan]]:
    return _timed(next(spans.starting(start)) for _, start in map(_read_due, order))


class Retries:
    """Disjoint spans with due times. They wake in the order of (due time, offset)."""

    __slots__ = ("_order", "_spans")

    def __init__(self) -> None:
        self._spans = SpanRows()
        self._order = PackedRows(_DUE.size)
        """An index of `_spans` by due time."""

    def __len__(self) -> int:
        """The number of spans."""
        return len(self._spans)

    def __iter__(self) -> Iterator[tuple[int, MessageSpan]]:
        """Iterate over (due time, span) by offset."""
        return _timed(self._spans)

    @property
    def messages(self) -> int:
        return self._spans.messages

    def first(self) -> tuple[int, int] | None:
        """The due time and first offset of the span that wakes next."""
        return _read_due(self._order.first()) if self._order else None

    def overlapping(self, start: int, stop: int) -> Iterator[tuple[int, MessageSpan]]:
        """Return (due time, span) for the spans with messages in [start, stop), by offset."""
        return _timed(self._spans.overlapping(start, stop))

    def ranges(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """Return the (start, stop) of each span with messages in [start, stop), ascending."""
        return map(bounds, self._spans.overlapping(start, stop))

    def reach(self, start: int, stop: int, most: int) -> int:
        """Return the highest end, at most `stop`, of a range from `start` that overlaps at most `most` spans."""
        return self._spans.reach(start, stop, most)

    def add(self, timed: list[tuple[int, MessageSpan]]) -> None:
        self._spans.add([span_row(span, due) for due, span in timed])
        self._order.add([_due_row(due, span.start) for due, span in timed])

    def is_behind(self, now: int) -> bool:
        """Whether more than `BEHIND_SPANS` spans are due."""
        if len(self) <= BEHIND_SPANS:
            return False
        due, _ = _read_due(next(islice(self._order, BEHIND_SPANS, None)))
        return due <= now

    def pop(self, now: int, searched: int) -> list[MessageSpan]:
        """Remove and return the span that is due first, and those due at `now` among the `searched` from it on."""
        _, start = _read_due(self._order.first())
        nearby = list(islice(self._spans.starting(start), searched))
        rows = list(compress(nearby, map(ge, repeat(now), read_times(nearby))))
        timed = list(map(read_row, rows))
        self._order.discard([_due_row(due, span.start) for span, due, _, _ in timed])
        self._spans.discard(rows)
        return [span for span, _, _, _ in timed]

    def pop_messages(self, now: int, searched: int, most: int) -> list[MessageSpan]:
        """Like `pop`, but at most `most` messages. The rest of a span stays due."""
        _, start = _read_due(self._order.first())
        count = 0
        nearby = list(islice(self._spans.starting(start), searched))
        for row, due in zip(nearby, read_times(nearby), strict=True):
            if not most:
                break
            count += 1
            if due <= now:
                low, high = bounds(row)
                if high - low > most:
                    return self.pop(now, count - 1) if count > 1 else self.withdraw(low, low + most)
                most -= high - low
        return self.pop(now, count)

    def waking(self) -> Iterator[tuple[int, int]]:
        """Iterate over the (due time, first offset) of all spans, in the order in which they wake."""
        return (_DUE.unpack(numbers) for numbers, _ in self._order)

    def pop_first(self, count: int) -> list[MessageSpan]:
        """Remove and return the first `count` spans of `waking`, in that order."""
        woken = [_DUE.unpack(numbers) for numbers, _ in self._order.remove(count)]
        starts = [start for _, start in woken]
        rows = self._spans.at(sorted(starts))
        self._spans.discard(rows)
        spans = {span.start: span for span, _, _, _ in map(read_row, rows)}
        return [spans[start] for start in starts]

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        """Remove and return the messages in [start, stop), ascending."""
        if not self._spans:
            return []
        whole, inside, outside = self._spans.cut(start, stop)
        timed = list(_timed(whole))
        self._order.discard([_due_row(due, span.start) for due, span in timed])
        self._order.add([_due_row(due, span.start) for due, span in _timed(outside)])
        return [span for _, span in (_timed(inside) if outside else timed)]

    @property
    def stored_bytes(self) -> int:
        return self._spans.stored_bytes + self._order.stored_bytes

    def encoded(self) -> SnapshotChunks:
        """Freeze the spans for a snapshot. Below feature level 3, they are an array of (due time, span) by due time."""
        order = self._order.copy()
        return self._spans.encoded(lambda spans: _by_due(spans, order), self._order)

    def restore(self, stored: SnapshotChunks | Iterable[Any]) -> Steps:
        """Load the result of `encoded` into an empty set."""
        if isinstance(stored, SnapshotChunks):
            yield from self._spans.restore(stored, self._order)
            return
        for rows in batches(stored):
            self.add([(due, read_spans([span])[0]) for due, span in rows])
            yield
