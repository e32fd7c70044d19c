"""The interface of a subscription's ready queue, which orders its deliverable messages, and the plain FIFO.

A ready queue has spans: runs of adjacent messages with one delivery history. Its head is the span to deliver
next, and DELIVER calls `take_ready` to take heads until it reaches a limit. A delivered message is outstanding
until it is requeued, or finished (acknowledged, discarded or dead); only per-key queues track that.

    FifoQueue       offset order, with requeued messages first; a backlog costs two integers
    PriorityQueue   higher priorities first, with a share for the lower ones
    PerKeyQueue     strict order per key: an outstanding message blocks the later ones of its key
    MessageGroups   the same for SQS FIFO queues: one key at a time, and only later messages are blocked
    TimestampQueue  producer timestamp order
    FairQueue       keys are served round-robin or have limits, with or without order per key

`WaitingSpans` stores, in compressed rows, the ready messages that are not simply the newest: requeued ones, and those
whose delay has ended.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final, Protocol

from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps, batches
from raftq.broker.queue.structures.message_bytes import MessageBytes
from raftq.broker.queue.structures.packed_rows import Row
from raftq.broker.queue.structures.spans import (
    BOUNDS,
    ROWS_PER_SPAN,
    START,
    MessageSpan,
    SpanFields,
    SpanRows,
    as_spans,
    bounds,
    fresh_rows,
    narrowed,
    read_row,
    read_span,
    read_spans,
    span_row,
)

OFFSETS_END: Final = 1 << 64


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


class SpanSource(Protocol):
    """What a delivery takes its messages from."""

    def head(self) -> MessageSpan | None:
        """The span to deliver next."""
        ...

    def take_head(self, stop: int) -> None:
        """Take the head up to `stop`."""
        ...

    def take(self, count: int, taken: list[SpanFields]) -> int:
        """Append up to `count` messages to `taken`, and return how many.

        A shortcut with exactly the result of repeated `head` and `take_head`. It may stop early.
        """
        ...

    def finish_delivery(self) -> None:
        """Record that the messages taken since the last call form one complete delivery."""
        ...


class ReadyQueue(SpanSource, Protocol):
    """Ready messages in delivery order. New messages are added in offset order."""

    @property
    def messages(self) -> int:
        """The number of ready messages."""
        ...

    @property
    def deliverable(self) -> int:
        """An estimate of how many messages can be delivered now, without waiting for an ack."""
        ...

    @property
    def stored_bytes(self) -> int:
        """The ready queue's approximate size in a snapshot."""
        ...

    @property
    def encoding_cost(self) -> int:
        """Roughly the work of `encoded`, in spans."""
        ...

    def publish(self, start: int, stop: int) -> None:
        """Add new messages that are ready at once."""
        ...

    def postpone(self, start: int, stop: int) -> None:
        """Add new or redriven messages that are not yet due. `wake` makes them ready."""
        ...

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        """Make postponed messages ready."""
        ...

    def revive(self, span: MessageSpan) -> None:
        """Add redriven dead letters."""
        ...

    def requeue(self, span: MessageSpan) -> None:
        """Make outstanding messages ready again."""
        ...

    def end(self, start: int, stop: int) -> None:
        """Record that outstanding messages are finished."""
        ...

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        """Remove and return the ready messages in [start, stop). Postponed ones are removed but not returned."""
        ...

    def in_delivery_order(self, in_flight: list[MessageSpan]) -> list[MessageSpan]:
        """Sort a delivery's ascending spans into the order in which the consumer must see them."""
        ...

    def successors(self, in_flight: list[MessageSpan], requeued: list[MessageSpan]) -> list[tuple[int, int]]:
        """Return the ranges of a delivery's `in_flight` spans that must not be handled before the `requeued` ones."""
        ...

    def oldest(self) -> int | None:
        """The lowest offset that is ready."""
        ...

    def tried(self, start: int = 0, stop: int = OFFSETS_END) -> Iterable[MessageSpan]:
        """The ready spans with messages in [start, stop) that have been delivered before, in any order."""
        ...

    def encoded(self) -> list[Any]:
        """Return its state for a snapshot."""
        ...

    def restore(self, encoded: list[Any], outstanding: Iterable[MessageSpan]) -> Steps | None:
        """Load the result of `encoded` into an empty queue. `outstanding` is in flight or waiting for a retry."""
        ...


def certainly_fitting(messages: int, message_bytes: int, size_bound: int) -> int:
    """How many of `messages` a delivery takes whatever their exact sizes, if none is above `size_bound`."""
    return min(messages, (message_bytes - 1) // size_bound)


def take_ready(
    ready_queue: SpanSource, sizes: MessageBytes, *, messages: int, message_bytes: int, first: bool
) -> tuple[list[MessageSpan], int, int]:
    """Take the next messages within both limits. With `first`, one message may exceed the byte limit.

    Returns the spans, ascending and with their delivery counts raised, and what is left of each limit. The
    bytes left are 0 if the messages left are.
    """
    taken: list[SpanFields] = []
    while (count := certainly_fitting(messages, message_bytes, sizes.size_bound)) > 0:
        before = len(taken)
        count = ready_queue.take(count, taken)
        if not count:
            break
        messages -= count
        first = False
        if messages:
            message_bytes -= sizes.total(map(BOUNDS, taken[before:]))
    while messages and (first or message_bytes > 0):
        head = ready_queue.head()
        if head is None:
            break
        start, end, delivery_count, failures, history = head
        wanted = min(end, start + messages)
        stop = sizes.fitting(start, wanted, message_bytes)
        if stop == start:
            if not first:
                break
            stop = start + 1
        ready_queue.take_head(stop)
        messages -= stop - start
        message_bytes -= sizes.between(start, stop)
        taken.append((start, stop, delivery_count, failures, history))
        if stop < wanted:
            break
        first = False
    ready_queue.finish_delivery()
    return _delivered(taken), messages, message_bytes if messages else 0


def _delivered(taken: list[SpanFields]) -> list[MessageSpan]:
    """Count one more delivery, merge neighbours that were taken in a row, and sort."""
    rows: list[SpanFields] = []
    end = -1
    for start, stop, count, failures, history in taken:
        merged_start = start
        if start == end:
            last_start, _, last_count, last_failures, last_history = rows[-1]
            if last_count == count + 1 and last_failures == failures and last_history == history:
                merged_start = last_start
                del rows[-1]
        rows.append((merged_start, stop, count + 1, failures, history))
        end = stop
    rows.sort(key=START)
    return as_spans(rows)


class FifoQueue:
    """A ready queue in offset order. Messages that were never delivered are one range; the others are spans."""

    __slots__ = ("first", "last", "messages", "waiting")

    def __init__(self) -> None:
        self.first = 0
        self.last = 0
        """[first, last) is new: it has never been delivered."""
        self.waiting = WaitingSpans()
        """Requeued messages and those older than the new range. They are delivered first."""
        self.messages = 0
        """The number of ready messages in both parts."""

    @property
    def deliverable(self) -> int:
        return self.messages

    @property
    def stored_bytes(self) -> int:
        return self.waiting.stored_bytes

    @property
    def encoding_cost(self) -> int:
        return len(self.waiting) // ROWS_PER_SPAN

    def new(self, start: int, stop: int) -> list[MessageSpan]:
        """The spans for a part of the new range."""
        return [MessageSpan(start, stop, 0, 0, ())] if start < stop else []

    def _set_aside(self, stop: int) -> None:
        """Copy the new range below `stop` to `waiting`. The caller then moves `first`."""
        if self.first < stop:
            self.waiting.add(self.new(self.first, stop))

    def publish(self, start: int, stop: int) -> None:
        if start != self.last:
            self._set_aside(self.last)
            self.first = start
        self.last = stop
        self.messages += stop - start

    def publish_ranges(self, ranges: list[tuple[int, int]]) -> None:
        """Publish ascending ranges that are not adjacent, at a fraction of the cost of one call for each."""
        self.publish(*ranges[0])
        if len(ranges) > 1:
            self.wake(ranges[1:-1])
            self.publish(*ranges[-1])

    def new_range_after(self, start: int, count: int) -> tuple[int, int] | None:
        """Predict the new range after `count` messages are published at `start`; None if others would come first."""
        if self.waiting:
            return None
        if not count or start == self.last:
            return self.first, self.last + count
        return (start, start + count) if self.first == self.last else None

    def postpone(self, start: int, stop: int) -> None:
        """Do nothing: delayed messages are not tracked until `wake`."""

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        self.waiting.add_fresh(ranges)
        self.messages += sum([stop - start for start, stop in ranges])

    def revive(self, span: MessageSpan) -> None:
        self.waiting.add([span])
        self.messages += span.stop - span.start

    requeue = revive

    def requeue_all(self, spans: list[MessageSpan]) -> None:
        self.waiting.add(spans)
        self.messages += sum([span.stop - span.start for span in spans])

    def end(self, start: int, stop: int) -> None:
        """Do nothing, because no message waits for another in this order."""

    def head(self) -> MessageSpan | None:
        if self.waiting:
            return self.waiting.first()
        return MessageSpan(self.first, self.last, 0, 0, ()) if self.first < self.last else None

    def take_head(self, stop: int) -> None:
        if self.waiting:
            self.take(stop - self.waiting.first().start, [])
        else:
            self.messages -= stop - self.first
            self.first = stop

    def take(self, count: int, taken: list[SpanFields]) -> int:
        count = min(count, self.messages)
        left = self.waiting.take(count, taken)
        if left:
            self._take_new(left, taken)
        self.messages -= count
        return count

    def _take_new(self, count: int, taken: list[SpanFields]) -> None:
        """Move the first `count` messages of the new range to `taken`. The caller adjusts `messages`."""
        taken.append((self.first, self.first + count, 0, 0, ()))
        self.first += count

    def finish_delivery(self) -> None:
        """Do nothing, because this order does not depend on deliveries."""

    def withdraw_waiting(self, start: int, stop: int) -> list[MessageSpan]:
        """Remove and return the messages in [start, stop) that are outside the new range."""
        found = self.waiting.withdraw(start, stop)
        self.messages -= sum([span.stop - span.start for span in found])
        return found

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        found: list[MessageSpan] = []
        low = max(start, self.first)
        high = min(stop, self.last)
        if low < high:
            found += self.new(low, high)
            if self.first < low and high < self.last:
                self._set_aside(low)
                self.first = high
            elif self.first < low:
                # The next publish will not be adjacent to the range, which `publish` handles.
                self.last = low
            else:
                self.first = high
        self.messages -= sum([span.stop - span.start for span in found])
        return self.withdraw_waiting(start, stop) + found

    def withdraw_ranges(self, ranges: list[tuple[int, int]], touched: list[Row] | None = None) -> list[tuple[int, int]]:
        """Withdraw disjoint ascending ranges in one pass. Returns only the offsets, not the spans.

        `touched` gets the rows of the `waiting` spans that had some of them.
        """
        found = self.waiting.withdraw_ranges(ranges, touched)
        passed: list[tuple[int, int]] = []
        for start, stop in ranges:
            low = max(start, self.first)
            high = min(stop, self.last)
            if low >= high:
                continue
            found.append((low, high))
            if self.first < low and high == self.last:
                self.last = low
            else:
                if self.first < low:
                    passed.append((self.first, low))
                self.first = high
        self.waiting.add_fresh(passed)
        self.messages -= sum([stop - start for start, stop in found])
        return sorted(found)

    def in_delivery_order(self, in_flight: list[MessageSpan]) -> list[MessageSpan]:
        return in_flight

    def successors(self, in_flight: list[MessageSpan], requeued: list[MessageSpan]) -> list[tuple[int, int]]:
        del in_flight, requeued
        return []

    def oldest(self) -> int | None:
        firsts = [self.first] if self.first < self.last else []
        if self.waiting:
            firsts.append(self.waiting.first().start)
        return min(firsts, default=None)

    def tried(self, start: int = 0, stop: int = OFFSETS_END) -> Iterable[MessageSpan]:
        return self.waiting.tried(start, stop)

    def encoded(self) -> list[Any]:
        return [self.first, self.last, self.waiting.encoded()]

    def restore(self, encoded: list[Any], outstanding: Iterable[MessageSpan]) -> Steps:
        del outstanding
        self.first, self.last, waiting = encoded
        yield from self.waiting.restore(waiting)
        self.messages = self.last - self.first + self.waiting.messages
