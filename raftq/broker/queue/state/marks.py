"""Marks the messages in flight that an operator has skipped, or wants delivered again.

Their deliveries go on, and block their keys, or two consumers would have one key at once. A mark takes effect when
its message leaves the delivery, in whatever way (`consuming.requeueing`), so it never outlasts that.
"""

from typing import Any, Final, NamedTuple

from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import MessageSpan, cut


class MarkedSpans(NamedTuple):
    """Spans that leave a delivery, by their marks."""

    skipped: list[MessageSpan]
    repeated: list[MessageSpan]
    others: list[MessageSpan]


class DeliveryMarks:
    """The marks of one subscription. A message has at most one, the latest.

    A change returns the marks to keep, so that subscriptions without any can share `NO_MARKS`.
    """

    __slots__ = ("repeated", "skipped")

    def __init__(self) -> None:
        self.skipped = RangeSet()
        self.repeated = RangeSet()

    def with_skipped(self, offset: int) -> "DeliveryMarks":
        marks = self._own_without(offset)
        marks.skipped.add(offset, offset + 1)
        return marks

    def with_repeated(self, offset: int) -> "DeliveryMarks":
        marks = self._own_without(offset)
        marks.repeated.add(offset, offset + 1)
        return marks

    def _own_without(self, offset: int) -> "DeliveryMarks":
        marks = self.without(offset, offset + 1)
        return DeliveryMarks() if marks is NO_MARKS else marks

    def without(self, start: int, stop: int) -> "DeliveryMarks":
        if self is not NO_MARKS:
            self.skipped.take(start, stop)
            self.repeated.take(start, stop)
        return self if self.skipped or self.repeated else NO_MARKS

    def after_seek(self, target: int) -> "DeliveryMarks":
        """Keep only the skips below a seek's target, as the seek keeps only those dead letters."""
        if self is not NO_MARKS:
            self.repeated = RangeSet()
        return self.without(target, max(self.skipped.end, target + 1))

    def divide(self, spans: list[MessageSpan]) -> MarkedSpans:
        divided = MarkedSpans([], [], [])
        for span in spans:
            rest = [span]
            for marked, found in (self.skipped, divided.skipped), (self.repeated, divided.repeated):
                for part in marked.covered(span.start, span.stop):
                    found += cut(rest, *part)
            divided.others.extend(rest)
        return divided

    def encoded(self) -> list[Any]:
        """Return the values for a snapshot; none if there are no marks."""
        return [] if self is NO_MARKS else [list(map(list, self.skipped)), list(map(list, self.repeated))]

    @classmethod
    def restored(cls, values: list[Any]) -> "DeliveryMarks":
        marks = cls()
        marks.skipped, marks.repeated = map(union, values)
        return marks


NO_MARKS: Final = DeliveryMarks()
