"""Stores the ready messages that are not simply the newest: requeued ones, and those whose delay has ended.

The ready queues keep these as spans, runs of adjacent messages with one delivery history, in compressed rows.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, batches
from raftq.broker.queue.structures.packed_rows import Row
from raftq.broker.queue.structures.span_rows import (
    SpanRows,
    bounds,
    fresh_rows,
    narrowed,
    read_row,
    read_span,
    span_row,
)
from raftq.broker.queue.structures.spans import MessageSpan, SpanFields, read_spans


def _spans(rows: Iterable[Row]) -> Iterator[MessageSpan]:
    return (span for span, _, _, _ in map(read_row, rows))


class WaitingSpans:
    """Disjoint spans by offset. Neighbours are not merged."""

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows = SpanRows()

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[MessageSpan]:
        return _spans(self._rows)

    @property
    def messages(self) -> int:
        return self._rows.messages

    def first(self) -> MessageSpan:
        """Return the span with the lowest offsets. There must be one."""
        span, _, _, _ = read_row(self._rows.first())
        return span

    def at(self, offset: int) -> MessageSpan | None:
        """The span that contains the offset."""
        return next(_spans(self._rows.overlapping(offset, offset + 1)), None)

    def tried(self, start: int, stop: int) -> Iterator[MessageSpan]:
        """The spans with messages in [start, stop) that have been delivered before."""
        return (span for span in _spans(self._rows.overlapping(start, stop)) if span.delivery_count)

    def ranges(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The messages in [start, stop), ascending."""
        found = map(bounds, self._rows.overlapping(start, stop))
        return ((max(low, start), min(high, stop)) for low, high in found)

    def reach(self, start: int, stop: int, most: int) -> int:
        """Return the highest end, at most `stop`, of a range from `start` that overlaps at most `most` spans."""
        return self._rows.reach(start, stop, most)

    def add_fresh(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Add ranges that were never delivered."""
        self._rows.add(fresh_rows(ranges))

    def add(self, spans: Iterable[MessageSpan]) -> None:
        self._rows.add(map(span_row, spans))

    def take(self, count: int, taken: list[SpanFields]) -> int:
        """Move the first `count` messages to `taken`, and return how many were missing."""
        if not count or not self._rows:
            return count
        rows = []
        rest = []
        for row in self._rows:
            rows.append(row)
            span = read_span(row)
            start, stop, delivery_count, failures, history = span
            count -= stop - start
            if count < 0:  # The last -count messages of the span stay.
                rest.append(narrowed(row, stop + count, stop))
                span = (start, stop + count, delivery_count, failures, history)
                count = 0
            taken.append(span)
            if not count:
                break
        self._rows.discard(rows)
        if rest:
            self._rows.add(rest)
        return count

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        """Remove and return the messages in [start, stop)."""
        if not self._rows:
            return []
        _, inside, _ = self._rows.cut(start, stop)
        return list(_spans(inside))

    def withdraw_ranges(self, ranges: list[tuple[int, int]], touched: list[Row] | None) -> list[tuple[int, int]]:
        """Remove the messages in disjoint ascending ranges, and return their ranges."""
        return self._rows.cut_ranges(ranges, touched)

    @property
    def stored_bytes(self) -> int:
        return self._rows.stored_bytes

    def encoded(self) -> SnapshotChunks:
        return self._rows.encoded(_spans)

    def restore(self, stored: SnapshotChunks | Iterable[Any]) -> Steps:
        """Load the result of `encoded` into an empty set."""
        if isinstance(stored, SnapshotChunks):
            yield from self._rows.restore(stored)
            return
        for rows in batches(stored):
            self.add(read_spans(rows))
            yield
