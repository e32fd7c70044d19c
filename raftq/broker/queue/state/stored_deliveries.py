"""Keeps deliveries in flight in compressed chunks, when a subscription has too many for objects (feature level 3).

`deliveries` moves its oldest here. They are indexed by deadline, session and offset.

A delivery's *head* (session, times and flags) and its spans (runs of its messages) are stored apart. A command
takes out the head and the spans that it names, so its cost does not depend on the size of the delivery.

Rules:
1. A delivery stays in the index by session until it ends, even while its head is taken out.
2. A leader change is only recorded. It postpones a stored delivery's deadline when that is reached.
"""

from collections.abc import Iterable, Iterator
from copy import copy
from itertools import islice, takewhile
from typing import Any, Final

from raftq.broker.queue.state.in_flight import InFlight
from raftq.broker.queue.structures.chunks import SnapshotChunks, Steps
from raftq.broker.queue.structures.combined import combine, separate
from raftq.broker.queue.structures.integer_rows import IntegerRows, Integers
from raftq.broker.queue.structures.packed_rows import PackedRows, Row
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.span_rows import read_row, span_row
from raftq.broker.queue.structures.spans import START, MessageSpan

END: Final = (1 << 64) - 1
"""Above every offset."""

_POSTPONED, _PREFETCHED, _STARTED = 1, 2, 4
_LEADER_CHANGES_MAX: Final = 16


def _span(row: Row) -> MessageSpan:
    return read_row((row[0][8:], row[1]))[0]


class StoredDeliveries:
    """The stored deliveries of one subscription."""

    __slots__ = (
        "_by_deadline",
        "_by_offset",
        "_by_session",
        "_heads",
        "_spans",
        "_started",
        "holders",
        "leader_changes",
        "messages",
    )

    def __init__(self) -> None:
        self._heads = IntegerRows(7, unique=1)
        """(delivery, session, since, visibility, deadline, flags, messages)"""
        self._spans = PackedRows(16)
        """The delivery, followed by the span's row."""
        self._started = IntegerRows(3, unique=2)
        """(delivery, start, stop)"""
        self._by_deadline = IntegerRows(2, unique=2)
        """(deadline, delivery)"""
        self._by_session = IntegerRows(2, unique=2)
        """(session, delivery)"""
        self._by_offset = IntegerRows(4, unique=1)
        """(start, length, delivery, whether it is a lease)"""
        self.holders: dict[int, list[int]] = {}
        """By session, two counts: its deliveries in `_by_session`, and its messages in `_spans`."""
        self.messages = 0
        self.leader_changes: list[tuple[int, int]] = []
        """The arguments of `postpone`, oldest first."""

    @property
    def count(self) -> int:
        """The number of heads."""
        return len(self._heads)

    def add(self, flights: Iterable[tuple[int, InFlight]]) -> None:
        """Store deliveries: their heads, and the spans in their `held`."""
        heads: list[Integers] = []
        started: list[Integers] = []
        new: list[Integers] = []
        offsets: list[Integers] = []
        spans: list[Row] = []
        for delivery, flight in flights:
            session, messages, prefix = flight.session, flight.messages, delivery.to_bytes(8)
            flags = flight.postponed * _POSTPONED
            if flight.started is not None:
                flags |= _PREFETCHED | bool(flight.started) * _STARTED
                started += [(delivery, *part) for part in flight.started]
            times = flight.since, flight.visibility, flight.deadline
            heads.append((delivery, session, *times, flags, messages))
            for span in flight.held:
                numbers, text = span_row(span)
                spans.append((prefix + numbers, text))
                offsets.append((span.start, span.stop - span.start, delivery, not session))
            holder = self.holders.setdefault(session, [0, 0])
            holder[1] += messages - flight.stored
            self.messages += messages - flight.stored
            if not flight.was_stored:
                holder[0] += 1
                new.append((session, delivery))
        self._heads.add(heads)
        self._spans.add(spans)
        self._started.add(started)
        self._by_deadline.add([(head[4], head[0]) for head in heads])
        self._by_session.add(new)
        self._by_offset.add(offsets)

    def _flight(self, head: Integers) -> InFlight:
        delivery, session, since, visibility, deadline, flags, messages = head
        flight = InFlight(session, since=since, visibility=visibility, deadline=deadline, held=[])
        flight.stored, flight.was_stored = messages, True
        flight.postponed = bool(flags & _POSTPONED)
        if flags & _PREFETCHED:
            flight.started = RangeSet()
            for _, start, stop in self._started.starting(delivery) if flags & _STARTED else ():
                flight.started.add(start, stop)
        return flight

    def head(self, delivery: int) -> InFlight | None:
        """Return a copy of the delivery without its spans; None if it is not stored."""
        found = self._heads.find([delivery])
        return self._flight(found[0]) if found else None

    def heads(self) -> Iterator[tuple[int, InFlight]]:
        return ((head[0], self._flight(head)) for head in self._heads)

    def take_head(self, delivery: int) -> InFlight | None:
        found = self._heads.find([delivery])
        if not found:
            return None
        (head,) = found
        flight = self._flight(head)
        self._heads.remove([head])
        self._by_deadline.remove([(flight.deadline, delivery)])
        if flight.started:
            self._started.remove([(delivery, *part) for part in flight.started])
        return flight

    def due(self, now: int, most: int) -> list[int]:
        """Return the ids of up to `most` deliveries whose deadlines have passed, earliest first."""
        due = takewhile(lambda row: row[0] <= now, islice(self._by_deadline, most))
        return [delivery for _, delivery in due]

    def take_singles(self, deliveries: Iterable[int]) -> list[tuple[int, InFlight]]:
        """Take out those of these distinct deliveries that have one message, with their spans."""
        found = self._heads.find(deliveries)
        heads = [head for head in found if head[6] == 1 and not head[5] & _STARTED]
        rows = self._spans.find([head[0].to_bytes(8) for head in heads])
        flights = [(head[0], self._flight(head)) for head in heads]
        for (_, flight), row in zip(flights, rows, strict=True):
            flight.held, flight.stored = [_span(row)], 0
            self.holders[flight.session][1] -= 1
        self.messages -= len(heads)
        self._heads.remove(heads)
        self._by_deadline.remove([(head[4], head[0]) for head in heads])
        self._spans.discard(rows)
        self._by_offset.remove([(each.held[0].start, 1, n, not each.session) for n, each in flights])
        return flights

    def _rows(self, delivery: int, start: int, stop: int) -> Iterator[Row]:
        """The delivery's spans that overlap [start, stop)."""
        if start >= stop:
            return
        prefix = delivery.to_bytes(8)
        low, high = prefix + start.to_bytes(8), prefix + min(stop, END).to_bytes(8)
        before = self._spans.before(low) if start else None
        if before is not None and before[0].startswith(prefix) and _span(before).stop > start:
            yield before
        for row in self._spans.since(low):
            if row[0] >= high:
                return
            yield row

    def with_spans(self, delivery: int, flight: InFlight, start: int, stop: int) -> InFlight:
        """Return a copy of `flight` with the stored spans that overlap [start, stop), or with a lease's only one."""
        if not flight.session:
            start, stop = 0, END
        spans = list(map(_span, self._rows(delivery, start, stop)))
        if spans:
            flight = copy(flight)
            flight.held = sorted(flight.held + spans, key=START)
            flight.stored -= sum([span.stop - span.start for span in spans])
        return flight

    def take_spans(self, delivery: int, flight: InFlight, start: int, stop: int, most: int | None = None) -> None:
        """Move the first `most` spans that overlap [start, stop) to a head that was taken out."""
        rows = list(islice(self._rows(delivery, start, stop), most))
        if not rows:
            return
        spans, is_lease = list(map(_span, rows)), not flight.session
        offsets = [(span.start, span.stop - span.start, delivery, is_lease) for span in spans]
        self._spans.discard(rows)
        self._by_offset.remove(offsets)
        messages = sum([row[1] for row in offsets])
        self.messages -= messages
        self.holders[flight.session][1] -= messages
        flight.stored -= messages
        flight.held += spans
        flight.held.sort(key=START)

    def end(self, delivery: int, session: int) -> None:
        """Forget a delivery whose head and spans were all taken out."""
        self._by_session.remove([(session, delivery)])
        self.holders[session][0] -= 1
        if not self.holders[session][0]:
            del self.holders[session]

    def first_expiry(self) -> Integers | None:
        """Return the (deadline, delivery) that expires first."""
        return self._by_deadline.first()

    def postpone(self, now: int, most: int) -> None:
        """Record a leader change; see `InFlight.postpone`."""
        self.leader_changes = [*self.leader_changes[1 - _LEADER_CHANGES_MAX :], (now, most)]

    def of_session(self, session: int, first: int) -> Iterator[int]:
        """The session's deliveries from `first` on, ascending."""
        for holder, delivery in self._by_session.since((session, first)):
            if holder != session:
                return
            yield delivery

    def leases(self) -> Iterator[tuple[int, int]]:
        """The (delivery, offset) of each lease whose head is here, ascending."""
        for delivery in self.of_session(0, 0):
            for row in self._rows(delivery, 0, END):
                yield delivery, _span(row).start

    def leases_in(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The (offset, delivery) of each lease in [start, stop), ascending."""
        rows = self._by_offset.overlapping(start, stop) if 0 in self.holders else ()
        return ((offset, delivery) for offset, _, delivery, is_lease in rows if is_lease)

    def ranges(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The bounds of the spans with messages in [start, stop), ascending."""
        return ((row[0], row[0] + row[1]) for row in self._by_offset.overlapping(start, stop))

    def spans(self) -> Iterator[MessageSpan]:
        return map(_span, self._spans)

    def overlapping(self, start: int, stop: int) -> Iterator[tuple[int, MessageSpan]]:
        """The (delivery, span) of those with messages in [start, stop), ascending."""
        for low, _, delivery, _ in self._by_offset.overlapping(start, stop):
            yield delivery, _span(next(self._spans.since(delivery.to_bytes(8) + low.to_bytes(8))))

    def _sets(self) -> list[PackedRows]:
        tables = (self._heads, self._started, self._by_deadline, self._by_session, self._by_offset)
        return [self._spans, *(table.packed for table in tables)]

    def encoded(self) -> list[Any]:
        sets = combine([each.encoded(iter) for each in self._sets()])
        return [sets, sorted(self.holders.items()), self.leader_changes]

    def restore(self, sets: SnapshotChunks, holders: Any, leader_changes: Any) -> Steps:
        for each, stored in zip(self._sets(), separate(sets), strict=True):
            yield from each.restore(stored)
        self.holders = {session: list(counts) for session, counts in holders}
        self.messages = sum(messages for _, messages in self.holders.values())
        self.leader_changes = list(map(tuple, leader_changes))
