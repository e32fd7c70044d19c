"""Who is next: the ready messages of one subscription, in the order in which they are handed out.

Theory of operation. A line knows ready messages only, as spans. Its *head* is the span that is handed
out next; `hand_out` takes from one head after the other until a bound is met. What was handed out is
*out* until it comes back or has ended; lines that keep an order across deliveries (`lanes`) mind that,
the others do not.

    FifoQueue      the order of offsets, what was handed out before first: a backlog costs two integers
    PriorityQueue  higher priorities first, with a share for the lower ones
    PerKeyQueue    strictly in order for each key: what is behind a message that is out waits for it
    ByTime    the order of producers' times
"""

from collections.abc import Iterable
from typing import Any, Protocol

from raftq.queue.message_bytes import MessageBytes
from raftq.queue.ordering.waiting import WaitingSpans
from raftq.queue.sorted_rows import ROWS_PER_SPAN
from raftq.queue.spans import BOUNDS, START, Span, SpanFields, as_spans, read_spans


class ReadyQueue(Protocol):
    """Ready messages in their order. Offsets of new messages ascend."""

    @property
    def messages(self) -> int:
        """How many are ready."""
        ...

    @property
    def can_give(self) -> int:
        """About how many messages are there for those who ask now, before any is settled."""
        ...

    @property
    def encoding_cost(self) -> int:
        """Roughly the work of `encoded`, in spans."""
        ...

    def publish(self, start: int, stop: int) -> None:
        """New messages, ready at once."""
        ...

    def postpone(self, start: int, stop: int) -> None:
        """Messages that will be ready later: `wake` says when. They are new, or had left before their time."""
        ...

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        """Messages that were postponed are ready."""
        ...

    def revive(self, span: Span) -> None:
        """Dead letters are ready again."""
        ...

    def come_back(self, span: Span) -> None:
        """Messages that were out are ready again."""
        ...

    def end(self, start: int, stop: int) -> None:
        """Messages that were out will not come back."""
        ...

    def head(self) -> Span | None:
        """What is handed out next."""
        ...

    def take_head(self, stop: int) -> None:
        """The head is out, up to `stop`."""
        ...

    def take(self, count: int, taken: list[SpanFields]) -> int:
        """Append up to `count` messages to `taken`, and return how many.

        A shortcut with exactly the result of repeated `head` and `take_head`. It may stop early.
        """
        ...

    def end_taking(self) -> None:
        """What was taken since the last time is one delivery, and that is all of it."""
        ...

    def withdraw(self, start: int, stop: int) -> list[Span]:
        """Takes out what of [start, stop) is ready, and gives it; postponed messages leave as well."""
        ...

    def arranged(self, held: list[Span]) -> list[Span]:
        """Spans of one delivery, which ascend, in the order in which consumers shall see them."""
        ...

    def followers(self, held: list[Span], given: list[Span]) -> list[tuple[int, int]]:
        """What of a delivery must not be handled before `given`, which is given back."""
        ...

    def oldest(self) -> int | None:
        """The lowest offset that is ready."""
        ...

    def tried(self) -> Iterable[Span]:
        """Ready messages that have been handed out before, in any order."""
        ...

    def encoded(self) -> list[Any]: ...

    def restore(self, encoded: list[Any], out: list[Span]) -> None:
        """What `encoded` gave, into a new line; `out` is what is handed out or waits after it failed."""
        ...


def hand_out(
    line: ReadyQueue, sizes: MessageBytes, *, messages: int, message_bytes: int, first: bool
) -> tuple[list[Span], int, int]:
    """Takes what is next, within both bounds; `first` lets one message pass anyhow.

    Gives the spans, ascending, each counted as handed out once more, and what is left of both bounds.
    No bytes are left if no messages are.
    """
    taken: list[SpanFields] = []
    # Messages that certainly fit need no size check of their own.
    while (count := min(messages, (message_bytes - 1) // sizes.size_bound)) > 0:
        before = len(taken)
        count = line.take(count, taken)
        if not count:
            break
        messages, first = messages - count, False
        if messages:
            message_bytes -= sizes.total(map(BOUNDS, taken[before:]))
    while messages and (first or message_bytes > 0):
        head = line.head()
        if head is None:
            break
        start, end, delivery_count, failures, history = head
        wanted = min(end, start + messages)
        stop = sizes.fitting(start, wanted, message_bytes)
        if stop == start:
            if not first:
                break
            stop = start + 1
        line.take_head(stop)
        messages -= stop - start
        message_bytes -= sizes.between(start, stop)
        taken.append((start, stop, delivery_count, failures, history))
        if stop < wanted:
            break
        first = False
    line.end_taking()
    return _delivered(taken), messages, message_bytes if messages else 0


def _delivered(taken: list[SpanFields]) -> list[Span]:
    """Count one more delivery, merge neighbours that were taken in a row, and sort."""
    rows: list[SpanFields] = []
    end = -1
    for start, stop, count, failures, history in taken:
        if start == end and rows[-1][2:] == (count + 1, failures, history):
            rows[-1] = (rows[-1][0], stop, count + 1, failures, history)
        else:
            rows.append((start, stop, count + 1, failures, history))
        end = stop
    rows.sort(key=START)
    return as_spans(rows)


class FifoQueue:
    """The order of offsets. New messages are one range; the others are spans."""

    __slots__ = ("first", "last", "messages", "waiting")

    def __init__(self) -> None:
        self.first = 0
        self.last = 0
        """[first, last) is new: never handed out, whatever the backlog."""
        self.waiting = WaitingSpans()
        """Handed out before, or older than what is new. Handed out first."""
        self.messages = 0

    @property
    def can_give(self) -> int:
        return self.messages

    @property
    def encoding_cost(self) -> int:
        return len(self.waiting.tried()) + len(self.waiting) // ROWS_PER_SPAN

    def new(self, start: int, stop: int) -> list[Span]:
        """What a part of the new range holds."""
        return [Span(start, stop, 0, 0, ())] if start < stop else []

    def publish(self, start: int, stop: int) -> None:
        if start != self.last:
            self.waiting.add(self.new(self.first, self.last))
            self.first = start
        self.last = stop
        self.messages += stop - start

    def postpone(self, start: int, stop: int) -> None:
        """Nothing of it is here until it is woken."""

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        self.waiting.add_fresh(ranges)
        self.messages += sum([stop - start for start, stop in ranges])

    def revive(self, span: Span) -> None:
        self.waiting.add([span])
        self.messages += span.stop - span.start

    come_back = revive

    def end(self, start: int, stop: int) -> None:
        """Nobody waits for it."""

    def head(self) -> Span | None:
        if self.waiting:
            return self.waiting.first()
        return Span(self.first, self.last, 0, 0, ()) if self.first < self.last else None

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
        taken.append((self.first, self.first + count, 0, 0, ()))
        self.first += count

    def end_taking(self) -> None:
        """Deliveries do not matter here."""

    def withdraw_waiting(self, start: int, stop: int) -> list[Span]:
        """The same for what is not new."""
        found = self.waiting.withdraw(start, stop)
        self.messages -= sum([span.stop - span.start for span in found])
        return found

    def withdraw(self, start: int, stop: int) -> list[Span]:
        found: list[Span] = []
        low, high = max(start, self.first), min(stop, self.last)
        if low < high:
            found += self.new(low, high)
            if self.first < low and high < self.last:
                self.waiting.add(self.new(self.first, low))
                self.first = high
            elif self.first < low:
                # What comes next is not next to it any more: `publish` sees that.
                self.last = low
            else:
                self.first = high
        self.messages -= sum([span.stop - span.start for span in found])
        return self.withdraw_waiting(start, stop) + found

    def arranged(self, held: list[Span]) -> list[Span]:
        return held

    def followers(self, held: list[Span], given: list[Span]) -> list[tuple[int, int]]:
        """Nothing waits for anything."""
        del held, given
        return []

    def oldest(self) -> int | None:
        new = [self.first] if self.first < self.last else []
        return min([self.waiting.first().start, *new] if self.waiting else new, default=None)

    def tried(self) -> Iterable[Span]:
        return (span for span in self.waiting.tried() if span.delivery_count)

    def encoded(self) -> list[Any]:
        return [self.first, self.last, self.waiting.encoded()]

    def restore(self, encoded: list[Any], out: list[Span]) -> None:
        del out
        self.first, self.last, waiting = encoded
        spans = read_spans(waiting)
        self.waiting = WaitingSpans()
        self.waiting.add(spans)
        self.messages = self.last - self.first
        self.messages += sum(span.stop - span.start for span in spans)
