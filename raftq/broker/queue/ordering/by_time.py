"""The ready queue for ordering="timestamp": the message with the oldest producer time is delivered first.

A publish delays each message by the queue's reorder window, so that older ones can still pass it. One that
arrives after a newer one was delivered is late, and never gets here. A new subscription's backlog is sorted over
several ticks, and the subscription delivers nothing until that is done.

`ready_queue.ReadyQueue` documents the methods. A span is a run of adjacent messages with one delivery history.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final

from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, batches, combine, separate
from raftq.broker.queue.structures.packed_rows import PackedRows, Row
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import (
    ROWS_PER_SPAN,
    START,
    MessageSpan,
    SpanFields,
    SpanRows,
    bounds,
    narrowed,
    read_row,
    read_spans,
    span_row,
)

_SIGN: Final = 1 << 63
"""Added to a timestamp, so that its bytes sort correctly: -1 becomes 0x7f...ff, and 0 becomes 0x80...00."""
_TIME_BYTES: Final = 8
_END: Final = 1 << 64
NONE_DELIVERED: Final = 1
"""The `delivered_time` of a subscription that has delivered nothing."""


def _spans(rows: Iterable[Row]) -> Iterator[MessageSpan]:
    return (span for span, _, _, _ in map(read_row, rows))


def _untimed(row: Row) -> Row:
    """Turn a row of `_by_time` into the span's own row."""
    numbers, text = row
    return numbers[_TIME_BYTES:], text


class TimestampQueue:
    """A subscription's ready messages, as spans of equal timestamp that are indexed by offset and by timestamp."""

    __slots__ = ("_by_offset", "_by_time", "_times", "delivered_time", "messages", "unsorted")

    def __init__(self, times: MessageColumn) -> None:
        self._times = times
        """Each message's producer timestamp."""
        self.delivered_time = 0
        """No later timestamp has been delivered. 0 is unknown, as it is below `levels.OVERTAKEN_ONLY`."""
        self._by_offset = SpanRows()
        self._by_time = PackedRows(16)
        """The timestamp, followed by the span's row."""
        self.unsorted = RangeSet()
        """Ready messages that `sort_some` has yet to add to those sets."""
        self.messages = 0
        """The number of ready messages, sorted or not."""

    @property
    def stored_bytes(self) -> int:
        return self._by_offset.stored_bytes + self._by_time.stored_bytes

    @property
    def encoding_cost(self) -> int:
        return len(self._by_time) // ROWS_PER_SPAN

    @property
    def spans(self) -> int:
        return len(self._by_time)

    @property
    def deliverable(self) -> int:
        return 0 if self.unsorted else self.messages

    def _timed(self, rows: Iterable[Row]) -> list[Row]:
        """Turn spans' rows into those of `_by_time`."""
        times = self._times
        timed = []
        for row in rows:
            numbers, text = row
            start, _ = bounds(row)
            prefix = (times[start] + _SIGN).to_bytes(_TIME_BYTES)
            timed.append((prefix + numbers, text))
        return timed

    def _add(self, spans: Iterable[SpanFields]) -> None:
        """Add spans to both sets, split wherever the timestamp changes."""
        runs = self._times.runs
        rows = [
            span_row((start, stop, count, failures, history))
            for low, high, count, failures, history in spans
            for start, stop, _ in runs(low, high)
        ]
        self._by_offset.add(rows)
        self._by_time.add(self._timed(rows))

    def publish(self, start: int, stop: int) -> None:
        self.wake([(start, stop)])

    def publish_unsorted(self, start: int, stop: int) -> None:
        """Add new messages, and leave their sorting to `sort_some`."""
        self.unsorted.add(start, stop)
        self.messages += stop - start

    def sort_some(self, most: int) -> int:
        """Sort up to `most` of the unsorted messages, and return how many."""
        left = most
        sorted_end = 0
        spans: list[SpanFields] = []
        for start, stop in self.unsorted:
            sorted_end = min(stop, start + left)
            spans.append((start, sorted_end, 0, 0, ()))
            left -= sorted_end - start
            if not left:
                break
        if spans:
            self.unsorted.forget_below(sorted_end)
            self._add(spans)
        return most - left

    def postpone(self, start: int, stop: int) -> None:
        """Do nothing: delayed messages are not tracked until `wake`."""

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        self._add([(start, stop, 0, 0, ()) for start, stop in ranges])
        self.messages += sum([stop - start for start, stop in ranges])

    def revive(self, span: MessageSpan) -> None:
        self._add([span])
        self.messages += span.stop - span.start

    requeue = revive

    def end(self, start: int, stop: int) -> None:
        """Do nothing, because no message waits for another in this order."""

    def head(self) -> MessageSpan | None:
        if not self.deliverable:
            return None
        span, _, _, _ = read_row(_untimed(self._by_time.first()))
        return span

    def take_head(self, stop: int) -> None:
        start, _ = bounds(_untimed(self._by_time.first()))
        self.take(stop - start, [])

    def take(self, count: int, taken: list[SpanFields]) -> int:
        count = min(count, self.deliverable)
        left = count
        if not count:
            return 0
        rows = []
        rest = []
        for timed in self._by_time:
            rows.append(timed)
            span, _, _, _ = read_row(_untimed(timed))
            if span.stop - span.start > left:
                rest.append(narrowed(_untimed(timed), span.start + left, span.stop))
                span = span._replace(stop=span.start + left)
            taken.append(span)
            left -= span.stop - span.start
            if not left:
                break
        if self.delivered_time:
            last_start, _ = bounds(_untimed(rows[-1]))
            self.delivered_time = max(self.delivered_time, self._times[last_start])
        self._by_time.discard(rows)
        self._by_offset.discard(map(_untimed, rows))
        self._by_offset.add(rest)
        self._by_time.add(self._timed(rest))
        self.messages -= count
        return count

    def finish_delivery(self) -> None:
        """Do nothing, because this order does not depend on deliveries."""

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        whole, inside, outside = self._by_offset.cut(start, stop)
        self._by_time.discard(self._timed(whole))
        self._by_time.add(self._timed(outside))
        found = list(_spans(inside))
        found += [MessageSpan(*part, 0, 0, ()) for part in self.unsorted.take(start, stop)]
        self.messages -= sum([span.stop - span.start for span in found])
        return sorted(found, key=START)

    def in_delivery_order(self, in_flight: list[MessageSpan]) -> list[MessageSpan]:
        """Sort a delivery's spans by timestamp, and equal timestamps by offset."""
        pieces = [
            (time, span._replace(start=start, stop=stop))
            for span in in_flight
            for start, stop, time in self._times.runs(span.start, span.stop)
        ]
        return [span for _, span in sorted(pieces)]

    def successors(self, in_flight: list[MessageSpan], requeued: list[MessageSpan]) -> list[tuple[int, int]]:
        del in_flight, requeued
        return []

    def oldest(self) -> int | None:
        firsts = [start for start, _ in islice(self.unsorted, 1)]
        if self._by_offset:
            start, _ = bounds(self._by_offset.first())
            firsts.append(start)
        return min(firsts, default=None)

    def tried(self, start: int = 0, stop: int = _END) -> Iterable[MessageSpan]:
        spans = _spans(self._by_offset.overlapping(start, stop))
        return (span for span in spans if span.delivery_count)

    def encoded(self) -> list[Any]:
        spans = self._by_offset.encoded(_spans)
        values = [spans, self._by_time.encoded(iter), *self.unsorted.chunks()]
        return [combine(values if self.messages else [], spans.inline)]

    def restore(self, encoded: list[Any], outstanding: Iterable[MessageSpan]) -> Steps:
        """Load the result of `encoded`. Snapshots from before feature level 3 have a plain list of spans."""
        del outstanding
        (stored,) = encoded
        if not isinstance(stored, SnapshotChunks):
            for rows in batches(stored):
                self._add(read_spans(rows))
                yield
        elif stored.parts:
            by_offset, by_time, starts, stops = separate(stored)
            yield from self._by_offset.restore(by_offset)
            yield from self._by_time.restore(by_time)
            yield from self.unsorted.restore(starts, stops)
        self.messages = self._by_offset.messages + self.unsorted.count()
