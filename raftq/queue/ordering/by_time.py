"""The order of producers' times: what was made first is handed out first.

Messages wait until nothing older can come any more (`publish` postpones them by the queue's reorder
window), so what is ready here is in order for good, unless it comes back.
"""

from collections.abc import Iterable
from heapq import heappop, heappush, heapreplace
from typing import Any

from raftq.queue.ordering.traits import Column
from raftq.queue.spans import Span, SpanFields, cut, read_spans


class ByTime:
    """A heap of spans, each of one time."""

    __slots__ = ("_heap", "_times", "messages")

    def __init__(self, times: Column) -> None:
        self._times = times
        self._heap: list[tuple[int, Span]] = []
        self.messages = 0

    @property
    def encoding_cost(self) -> int:
        return len(self._heap)

    @property
    def can_give(self) -> int:
        return self.messages

    def publish(self, start: int, stop: int) -> None:
        self.revive(Span(start, stop, 0, 0, ()))

    def postpone(self, start: int, stop: int) -> None:
        """Nothing of it is here until it is woken."""

    def wake(self, ranges: list[tuple[int, int]]) -> None:
        for start, stop in ranges:
            self.revive(Span(start, stop, 0, 0, ()))

    def revive(self, span: Span) -> None:
        for start, stop, time in self._times.runs(span.start, span.stop):
            heappush(self._heap, (time, span._replace(start=start, stop=stop)))
        self.messages += span.stop - span.start

    come_back = revive

    def end(self, start: int, stop: int) -> None:
        """Nobody waits for it."""

    def head(self) -> Span | None:
        return self._heap[0][1] if self._heap else None

    def take_head(self, stop: int) -> None:
        time, head = self._heap[0]
        self.messages -= stop - head.start
        if stop == head.stop:
            heappop(self._heap)
        else:
            heapreplace(self._heap, (time, head._replace(start=stop)))

    def take(self, count: int, taken: list[SpanFields]) -> int:
        left = count
        while left and self._heap:
            start, stop, delivery_count, failures, history = self._heap[0][1]
            stop = min(stop, start + left)
            self.take_head(stop)
            taken.append((start, stop, delivery_count, failures, history))
            left -= stop - start
        return count - left

    def end_taking(self) -> None:
        """Deliveries do not matter here."""

    def withdraw(self, start: int, stop: int) -> list[Span]:
        if not any(span.start < stop and start < span.stop for _, span in self._heap):
            return []
        spans = sorted(span for _, span in self._heap)
        found = cut(spans, start, stop)
        if found:
            self._heap = []
            self.messages = 0
            for span in spans:
                self.revive(span)
        return found

    def arranged(self, held: list[Span]) -> list[Span]:
        pieces = [
            (time, span._replace(start=start, stop=stop))
            for span in held
            for start, stop, time in self._times.runs(span.start, span.stop)
        ]
        return [span for _, span in sorted(pieces)]

    def followers(self, held: list[Span], given: list[Span]) -> list[tuple[int, int]]:
        """Nothing waits for anything."""
        del held, given
        return []

    def oldest(self) -> int | None:
        return min((span.start for _, span in self._heap), default=None)

    def tried(self) -> Iterable[Span]:
        return (span for _, span in self._heap if span.delivery_count)

    def encoded(self) -> list[Any]:
        return [sorted(span for _, span in self._heap)]

    def restore(self, encoded: list[Any], out: list[Span]) -> None:
        del out
        for span in read_spans(encoded[0]):
            self.revive(span)
