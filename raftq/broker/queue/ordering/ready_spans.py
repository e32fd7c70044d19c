"""The ready messages of a `fair.FairQueue`: a set from which any message can be taken, in any order.

Messages that were never delivered are plain ranges. The others are spans, which carry a delivery history.
"""

from collections import deque
from collections.abc import Iterator
from heapq import merge
from itertools import compress, pairwise, repeat
from typing import Any

from raftq.broker.queue.ordering.waiting import WaitingSpans
from raftq.broker.queue.structures.chunks import Steps
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import START, MessageSpan, SpanFields

_END = (1 << 64) - 1


class ReadySpans:
    """Ready messages by offset."""

    __slots__ = ("new", "waiting")

    def __init__(self) -> None:
        self.new = RangeSet()
        """Messages that were never delivered."""
        self.waiting = WaitingSpans()
        """The others, with their histories."""

    @property
    def messages(self) -> int:
        return self.new.count() + self.waiting.messages

    def add(self, span: MessageSpan) -> None:
        if span.delivery_count or span.failures or span.history:
            self.waiting.add([span])
        else:
            self.new.add(span.start, span.stop)

    def first(self) -> int | None:
        """Return the lowest offset; None if the set is empty."""
        new = START(next(iter(self.new))) if self.new else None
        if not self.waiting:
            return new
        waiting = self.waiting.first().start
        return waiting if new is None else min(new, waiting)

    def one(self, offset: int) -> MessageSpan:
        """Return one member as a span of its own."""
        if self.new.first_missing(offset) > offset:
            return MessageSpan(offset, offset + 1, 0, 0, ())
        span = self.waiting.at(offset)
        assert span is not None, "the message is ready"
        return span._replace(start=offset, stop=offset + 1)

    def ranges(self, start: int, stop: int = _END) -> Iterator[tuple[int, int]]:
        """The members in [start, stop), ascending."""
        return merge(self.new.covered(start, stop), self.waiting.ranges(start, stop))

    def take(self, start: int, stop: int, taken: list[SpanFields]) -> None:
        """Move a range of members to `taken`."""
        if self.waiting and self.new.first_missing(start) < stop:
            taken += self.withdraw(start, stop)
        else:
            self.new.remove(start, stop)
            taken.append((start, stop, 0, 0, ()))

    def take_all(self, offsets: list[int], taken: list[SpanFields]) -> None:
        """Move ascending members to `taken`, with neighbours joined."""
        if not offsets:
            return
        gaps = [offset != last + 1 for last, offset in pairwise(offsets)]
        starts = list(compress(offsets, [True, *gaps]))
        stops = [last + 1 for last in compress(offsets, [*gaps, True])]
        if self.waiting:
            for start, stop in zip(starts, stops, strict=True):
                self.take(start, stop, taken)
        else:
            deque(map(self.new.remove, starts, stops), maxlen=0)  # Faster than a loop.
            taken += zip(starts, stops, repeat(0), repeat(0), repeat(()))

    def withdraw(self, start: int, stop: int) -> list[MessageSpan]:
        """Remove and return the members in [start, stop), ascending."""
        found = [MessageSpan(*part, 0, 0, ()) for part in self.new.covered(start, stop)]
        for span in found:
            self.new.remove(span.start, span.stop)
        return sorted(found + self.waiting.withdraw(start, stop), key=START)

    def encoded(self) -> list[Any]:
        return [self.new.chunks(), self.waiting.encoded()]

    def restore(self, encoded: list[Any]) -> Steps:
        """Load the result of `encoded` into an empty set."""
        new, waiting = encoded
        yield from self.new.restore(*new)
        yield from self.waiting.restore(waiting)
