"""Stores a subscription's deliveries in flight, and finds the next visibility deadline.

A delivery is what one receive got from one partition: some spans, which are runs of adjacent messages with one
delivery history. A lease is a delivery of one message without a session. A delivery has one of three forms:

- Most have one span that never failed, and are packed into a table row to save memory.
- The others, and any that a command modifies through `get`, are `InFlight` objects.
- From feature level 3, `compact` moves the oldest to compressed chunks (`StoredDeliveries`) once there are many.
  `get` then loads only the spans that a command names. Rows and objects are called loose, as opposed to stored.

Which form a delivery has depends only on the log.

Stored deliveries are indexed by deadline, session and offset. A delivery's *head* (session, times and flags) and its
spans are stored apart. A command takes out the head and the spans that it names, so its cost does not depend on the
size of the delivery.

Rules:
1. A stored delivery stays in the index by session until it ends, even while its head is taken out.
2. A leader change is only recorded. It postpones a stored delivery's deadline when that is reached.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from heapq import heapify, heappop, heappush, merge
from itertools import chain, islice, repeat, takewhile
from operator import itemgetter
from typing import Any, Final, NamedTuple

from raftq.broker.queue.replies import Range
from raftq.broker.queue.state.in_flight import InFlight as InFlight  # noqa: PLC0414
from raftq.broker.queue.structures.chunks import (
    BATCH_ROWS,
    SnapshotChunks,
    Steps,
    batches,
    combine,
    read_rows,
    row_chunks,
    separate,
)
from raftq.broker.queue.structures.integer_table import IntegerTable
from raftq.broker.queue.structures.lazy_tuple import LazyTuple
from raftq.broker.queue.structures.packed_rows import IntegerRows, Integers, PackedRows, Row
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import START, MessageSpan, as_spans, cut, read_row, read_spans, span_row

END: Final = (1 << 64) - 1
"""Above every offset."""

_HEAD_POSTPONED, _HEAD_PREFETCHED, _HEAD_STARTED = 1, 2, 4
_LEADER_CHANGES_MAX: Final = 16

LOOSE_ROWS = 8_192
"""Deliveries are stored in chunks once the others take more memory than this many rows."""
LOOSE_SPANS = 16_384
"""Likewise once the others have more spans. It exceeds what one receive can take."""
CROWDED = 2_048
"""With at most this many messages in flight, neither limit can be exceeded, so `compact` need not run."""
_OBJECT_ROWS: Final = 4
"""An object takes about the memory of this many rows."""
_STORED_TOGETHER: Final = 1_536
"""The most deliveries that one command stores; more than it can lease."""

_SESSION, _SINCE, _VISIBILITY, _DEADLINE, _START, _STOP, _COUNTERS = range(7)
"""The columns of a row. From its lowest bit, the last packs: postponed, failures, prefetched, count."""
_POSTPONED: Final = 1
_PREFETCHED: Final = 1 << 31
_COUNT_SHIFT: Final = 32
_NUMBER_BITS: Final = 64
_NUMBER_MASK: Final = (1 << _NUMBER_BITS) - 1
_EXPIRIES_MIN: Final = 1_024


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
            flags = flight.postponed * _HEAD_POSTPONED
            if flight.started is not None:
                flags |= _HEAD_PREFETCHED | bool(flight.started) * _HEAD_STARTED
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
        flight.postponed = bool(flags & _HEAD_POSTPONED)
        if flags & _HEAD_PREFETCHED:
            flight.started = RangeSet()
            for _, start, stop in self._started.starting(delivery) if flags & _HEAD_STARTED else ():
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
        heads = [head for head in found if head[6] == 1 and not head[5] & _HEAD_STARTED]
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


class DeliveryExpiry(NamedTuple):
    """When a delivery expires, unless it is extended."""

    deadline: int
    delivery: int


class Deliveries:
    """One subscription's deliveries in flight, by id."""

    __slots__ = ("_expiries", "_lease_offsets", "_leases", "_objects", "_rows", "stored")

    def __init__(self) -> None:
        self._rows = IntegerTable(7)
        self._objects: dict[int, InFlight] = {}
        self._expiries: list[int] = []
        """A heap of (deadline, delivery) pairs, each packed into one integer. Outdated ones are dropped lazily."""
        self._leases: dict[int, int] = {}
        self._lease_offsets: dict[int, int] = {}
        """The delivery of each leased offset, and the reverse. Not in snapshots."""
        self.stored: StoredDeliveries | None = None
        """None while no delivery in flight has ever been stored."""

    def __len__(self) -> int:
        return len(self._rows) + len(self._objects) + (self.stored.count if self.stored else 0)

    def __contains__(self, delivery: int) -> bool:
        if delivery in self._objects or self._rows.find(delivery) is not None:
            return True
        return self.stored is not None and self.stored.head(delivery) is not None

    def add(self, delivery: int, flight: InFlight) -> None:
        """Add a delivery whose id is higher than all earlier ones."""
        if not self._pack(delivery, flight):
            self._add_object(delivery, flight)
        self.note_deadline(delivery, flight.deadline)

    def _add_object(self, delivery: int, flight: InFlight) -> None:
        self._objects[delivery] = flight
        if not flight.session:
            offset = self._lease_offsets[delivery] = flight.held[0].start
            self._leases[offset] = delivery

    def leases_in(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """The (offset, delivery) of each lease in [start, stop), ascending."""
        leases = self._leases
        offsets = range(start, stop) if stop - start <= len(leases) else sorted(leases)
        loose = ((at, leases[at]) for at in offsets if start <= at < stop and at in leases)
        return merge(loose, self.stored.leases_in(start, stop)) if self.stored else loose

    def _pack(self, delivery: int, flight: InFlight) -> bool:
        """Store the delivery as a row if it fits one; return whether it did."""
        if flight.span_count != 1 or flight.held[0].history or not flight.session:
            return False
        start, stop, delivery_count, failures, _ = flight.held[0]
        counters = delivery_count << _COUNT_SHIFT | failures << 1 | flight.postponed
        if flight.started is not None:
            counters |= _PREFETCHED
        times = flight.since, flight.visibility, flight.deadline
        self._rows.add(delivery, flight.session, *times, start, stop, counters)
        return True

    def get(self, delivery: int, start: int = 0, stop: int = END) -> InFlight | None:
        """Return the delivery for modification. Its `held` has at least the spans that overlap [start, stop).

        This converts the delivery to an object, which changes the snapshot.
        """
        found = self._objects.get(delivery)
        if found is None:
            at = self._rows.find(delivery)
            if at is None:
                found = self._unstore(delivery)
                if found is None:
                    return None
            else:
                found = self._objects[delivery] = self._unpacked(at)
                self._rows.remove(at)
        if found.stored and self.stored:
            self.stored.take_spans(delivery, found, start, stop)
        return found

    def _unstore(self, delivery: int) -> InFlight | None:
        flight = self.stored.take_head(delivery) if self.stored else None
        if flight is not None and self.stored:
            if not flight.session:
                self.stored.take_spans(delivery, flight, 0, END)
            self._add_object(delivery, flight)
            self.note_deadline(delivery, flight.deadline)
        return flight

    def prepare_expiry(self, delivery: int, now: int, most: int) -> None:
        """If the delivery is stored, load it with others that are due, which is cheaper than one by one."""
        first = self.stored.first_expiry() if self.stored else None
        if self.stored and first and DeliveryExpiry(*first).delivery == delivery:
            self.prepare(self.stored.due(now, most))

    def prepare(self, deliveries: Iterable[int]) -> None:
        """Load together the stored one-message deliveries among these distinct ids, for a cheaper `get`."""
        for number, flight in self.stored.take_singles(deliveries) if self.stored else ():
            self._add_object(number, flight)
            self.note_deadline(number, flight.deadline)

    @contextmanager
    def first_spans(self, delivery: int, most: int, *, by_message: bool = False) -> Iterator[InFlight]:
        """Yield the delivery for modification, with only its first `most` spans, or messages, in `held`."""
        flight = self.get(delivery, 0, 0)
        assert flight is not None, "the delivery has ended"
        if flight.stored and self.stored:
            self.stored.take_spans(delivery, flight, 0, END, most)
        flight.held, rest = flight.held[:most], flight.held[most:]
        for start, stop, *_ in flight.held if by_message else ():
            if stop - start > most:
                rest[:0] = cut(flight.held, start + most, END)
                break
            most -= stop - start
        flight.stored += len(rest)  # So that it does not end meanwhile.
        yield flight
        flight.stored -= len(rest)
        flight.held += rest

    def __getitem__(self, delivery: int) -> InFlight:
        found = self.get(delivery)
        assert found is not None, "the delivery has ended"
        return found

    def _unpacked(self, at: int) -> InFlight:
        session, since, visibility, deadline, start, stop, counters = self._rows.row(at)
        failures = (counters & _PREFETCHED - 1) >> 1
        flight = InFlight(
            session,
            since=since,
            visibility=visibility,
            deadline=deadline,
            held=[MessageSpan(start, stop, counters >> _COUNT_SHIFT, failures, ())],
        )
        flight.postponed = bool(counters & _POSTPONED)
        if counters & _PREFETCHED:
            flight.started = RangeSet()
        return flight

    def peek(self, delivery: int, start: int = 0, stop: int = END) -> InFlight | None:
        """Like `get`, but read-only: this leaves the replicated state unchanged."""
        at = self._rows.find(delivery)
        if at is not None:
            return self._unpacked(at)
        found, stored = self._objects.get(delivery), self.stored
        if stored is None:
            return found
        found = found or stored.head(delivery)
        return stored.with_spans(delivery, found, start, stop) if found and found.stored else found

    def extend(self, delivery: int, *, deadline: int, visibility: int) -> None:
        """Move the delivery's deadline."""
        at = self._rows.find(delivery)
        if at is None:
            flight = self._objects.get(delivery) or self._unstore(delivery)
            assert flight is not None, "the delivery has ended"
            flight.deadline, flight.visibility = deadline, visibility
        else:
            self._rows.set(at, _DEADLINE, deadline)
            self._rows.set(at, _VISIBILITY, visibility)
        self.note_deadline(delivery, deadline)

    def remove(self, delivery: int) -> None:
        """Remove a delivery that `get` has returned."""
        flight = self._objects.pop(delivery)
        if not flight.session:
            del self._leases[self._lease_offsets.pop(delivery)]
        if flight.was_stored and self.stored:
            self.stored.end(delivery, flight.session)
            if not self.stored.holders:
                self.stored = None

    def compact(self, messages: int) -> list[tuple[int, int]]:
        """Store the oldest deliveries if there are too many, given the number of messages in flight.

        Returns the (session, delivery) of those that were never stored before.
        """
        rows, objects = self._rows, self._objects
        size, spans = len(rows) + _OBJECT_ROWS * len(objects), 0
        if messages - (self.stored.messages if self.stored else 0) > LOOSE_SPANS:
            spans = sum([flight.span_count for flight in objects.values()])
        if size <= LOOSE_ROWS and spans <= LOOSE_SPANS:
            return []
        chosen = []
        for delivery, flight in self.loose():
            chosen.append((delivery, flight))
            size -= _OBJECT_ROWS if delivery in objects else 1
            spans -= len(flight.held) if delivery in objects else 0
            is_enough = size <= LOOSE_ROWS - LOOSE_ROWS // 16 and spans <= LOOSE_SPANS
            if is_enough or len(chosen) == _STORED_TOGETHER:
                break
        for delivery, _ in chosen:
            if (at := rows.find(delivery)) is not None:
                rows.remove(at)
            elif not objects.pop(delivery).session:
                del self._leases[self._lease_offsets.pop(delivery)]
        new = [(flight.session, delivery) for delivery, flight in chosen if not flight.was_stored]
        self.stored = self.stored or StoredDeliveries()
        self.stored.add(chosen)
        return new

    def items(self) -> Iterator[tuple[int, InFlight]]:
        """All deliveries by ascending id, read-only."""
        stored = self.stored
        if stored is None:
            return self.loose()
        return ((number, stored.with_spans(number, each, 0, END)) for number, each in self.heads())

    def heads(self) -> Iterator[tuple[int, InFlight]]:
        """Return what `items` does, but without loading the stored spans, which is faster."""
        return merge(self.loose(), self.stored.heads() if self.stored else (), key=itemgetter(0))

    def spans(self) -> Iterator[MessageSpan]:
        """All spans in flight, in any order."""
        loose = (span for _, flight in self.loose() for span in flight.held)
        return chain(loose, self.stored.spans() if self.stored else ())

    def overlapping(self, start: int, stop: int) -> Iterator[tuple[int, InFlight, MessageSpan]]:
        """The spans with messages in [start, stop), in any order, each with its delivery."""
        rows = self._rows
        for at in rows.positions():
            if rows.value(at, _START) < stop and start < rows.value(at, _STOP):
                flight = self._unpacked(at)
                yield rows.number(at), flight, flight.held[0]
        for delivery, flight in self._objects.items():
            for span in flight.held:
                if span.start < stop and start < span.stop:
                    yield delivery, flight, span
        yield from self._stored_overlapping(start, stop)

    def holding(self, ranges: list[tuple[int, int]]) -> dict[int, list[tuple[int, InFlight, MessageSpan]]]:
        """What `overlapping` yields for each of these ascending, disjoint ranges, by its start. It takes one scan."""
        starts = [start for start, _ in ranges]
        stops = [stop for _, stop in ranges]

        def starts_of_overlapped(start: int, stop: int) -> list[int]:
            return starts[bisect_right(stops, start) : bisect_left(starts, stop)]

        found = {start: list(self._stored_overlapping(start, stop)) for start, stop in ranges}
        rows = self._rows
        for at in rows.positions():
            for start in starts_of_overlapped(rows.value(at, _START), rows.value(at, _STOP)):
                flight = self._unpacked(at)
                found[start].append((rows.number(at), flight, flight.held[0]))
        for delivery, flight in self._objects.items():
            for span in flight.held:
                for start in starts_of_overlapped(span.start, span.stop):
                    found[start].append((delivery, flight, span))
        return found

    def _stored_overlapping(self, start: int, stop: int) -> Iterator[tuple[int, InFlight, MessageSpan]]:
        for delivery, span in self.stored.overlapping(start, stop) if self.stored else ():
            found = self.peek(delivery, 0, 0)
            assert found is not None, "a stored span belongs to a delivery"
            yield delivery, found, span

    def loose(self) -> Iterator[tuple[int, InFlight]]:
        """The rows and objects by ascending id, read-only and without their stored spans."""
        objects = sorted(self._objects)
        at_object = 0
        for at in self._rows.positions():
            number = self._rows.number(at)
            while at_object < len(objects) and objects[at_object] < number:
                yield objects[at_object], self._objects[objects[at_object]]
                at_object += 1
            yield number, self._unpacked(at)
        for number in objects[at_object:]:
            yield number, self._objects[number]

    def encoded(self) -> list[Any]:
        """Freeze the deliveries for a snapshot. Each keeps its form, which depends only on the log."""
        rows = [
            [
                delivery,
                flight.session,
                flight.since,
                flight.visibility,
                flight.deadline,
                flight.postponed,
                flight.held.copy(),
                *(() if flight.started is None else flight.started.encoded()),
            ]
            for delivery, flight in sorted(self._objects.items(), key=itemgetter(0))
        ]
        spans = sum([flight.span_count for flight in self._objects.values()])
        size = max(BATCH_ROWS * len(rows) // (spans + 1), 1)
        objects = row_chunks(len(rows), rows.__iter__, size=size) if rows else rows
        if self.stored is None:
            return [*self._rows.encoded(), objects]
        partly = sorted([n, each.stored] for n, each in self._objects.items() if each.was_stored)
        return [*self._rows.encoded(), objects, partly, self.stored.encoded()]

    def restore(self, encoded: list[Any]) -> Steps:
        numbers, values, objects, *more = encoded
        rows = self._rows
        rows.restore(numbers, values)
        partly_stored = []
        if more:
            partly_stored, chunks = more
            self.stored = StoredDeliveries()
            yield from self.stored.restore(*chunks)
        for positions in batches(rows.positions()):
            for at in positions:
                self.note_deadline(rows.number(at), rows.value(at, _DEADLINE))
            yield
        for some in read_rows(objects):
            for row in some:
                self._restore_object(row)
            yield
        for delivery, stored in partly_stored:
            self._objects[delivery].stored = stored
            self._objects[delivery].was_stored = True

    def _restore_object(self, row: list[Any]) -> None:
        delivery, session, since, visibility, deadline, postponed, held, *started = row
        flight = InFlight(session, since=since, visibility=visibility, deadline=deadline, held=read_spans(held))
        flight.postponed = postponed
        flight.started = RangeSet(*started) if started else None
        self._add_object(delivery, flight)
        self.note_deadline(delivery, deadline)

    def holders(self) -> dict[int, int]:
        """Count the messages that each session has in flight. Leases count as session 0."""
        rows = self._rows
        stored = self.stored.holders if self.stored else {}
        held = {session: messages for session, (_deliveries, messages) in stored.items()}
        for at in rows.positions():
            session, _, _, _, start, stop, _ = rows.row(at)
            held[session] = held.get(session, 0) + stop - start
        for flight in self._objects.values():
            held[flight.session] = held.get(flight.session, 0) + flight.messages - flight.stored
        return held

    def first_deadlines(self, sessions: list[int]) -> dict[int, int]:
        """Each session's earliest deadline. Of its stored deliveries, only the oldest is considered."""
        rows, stored = self._rows, self.stored
        deadlines = [(rows.value(at, _SESSION), rows.value(at, _DEADLINE)) for at in rows.positions()]
        deadlines += [(flight.session, flight.deadline) for flight in self._objects.values()]
        for session in sessions if stored else ():
            oldest = next(stored.of_session(session, 0), None) if stored else None
            if oldest is not None and (flight := self.peek(oldest, 0, 0)):
                deadlines.append((session, flight.deadline))
        first = dict.fromkeys(sessions, END)
        for session, deadline in deadlines:
            if deadline < first.get(session, 0):
                first[session] = deadline
        return first

    def leases(self) -> Iterator[tuple[int, int]]:
        """The (delivery, offset) of each lease, ascending."""
        loose = sorted(self._lease_offsets.items())
        return merge(loose, self.stored.leases()) if self.stored else iter(loose)

    # --- Deadlines ----------------------------------------------------------------------------

    def note_deadline(self, delivery: int, deadline: int) -> None:
        """Record a delivery's new deadline."""
        heappush(self._expiries, deadline << _NUMBER_BITS | delivery)
        if len(self._expiries) > _EXPIRIES_MIN + 2 * (len(self._rows) + len(self._objects)):
            self._expiries = [end for end in self._expiries if self._is_current(end)]
            heapify(self._expiries)

    def first_expiry(self, *, with_stored: bool = True) -> DeliveryExpiry | None:
        """The delivery that expires first."""
        first = None
        while self._expiries:
            end = self._expiries[0]
            if self._is_current(end):
                first = DeliveryExpiry(end >> _NUMBER_BITS, end & _NUMBER_MASK)
                break
            heappop(self._expiries)
        stored = self.stored.first_expiry() if self.stored and with_stored else None
        return first if stored is None or (first and first < stored) else DeliveryExpiry(*stored)

    def _is_current(self, end: int) -> bool:
        delivery = end & _NUMBER_MASK
        found = self._objects.get(delivery)
        if found is not None:
            return found.deadline == end >> _NUMBER_BITS
        at = self._rows.find(delivery)
        return at is not None and self._rows.value(at, _DEADLINE) == end >> _NUMBER_BITS

    def postpone(self, now: int, most: int) -> None:
        """Postpone deadlines to at least `now` + min(`most`, visibility), at most once per delivery."""
        if self.stored:
            self.stored.postpone(now, most)
        met: list[DeliveryExpiry] = []
        while (end := self.first_expiry(with_stored=False)) is not None and end.deadline < now + most:
            heappop(self._expiries)
            flight = self.get(end.delivery, 0, 0)
            assert flight is not None, "a current deadline has a delivery"
            flight.postpone(now, most)
            met.append(DeliveryExpiry(flight.deadline, end.delivery))
        for deadline, delivery in met:
            self.note_deadline(delivery, deadline)

    def postpone_late(self, delivery: int, flight: InFlight) -> bool:
        """Apply the leader changes that a delivery missed while stored; return whether its deadline moved."""
        for now, most in self.stored.leader_changes if self.stored and flight.was_stored else ():
            if flight.postpone(now, most):
                self.note_deadline(delivery, flight.deadline)
                return True
        return False


class ScatteredRanges(LazyTuple[Range]):
    """Disjoint ranges in delivery order, each delivered for the first time."""

    __slots__ = ("starts", "stops")

    def __init__(self, starts: list[int], stops: list[int]) -> None:
        super().__init__()
        self.starts = starts
        self.stops = stops

    def __len__(self) -> int:
        return len(self.starts)

    def _create(self) -> Iterator[Range]:
        return map(tuple.__new__, repeat(Range), zip(self.starts, self.stops, repeat(1)))


class ScatteredFlight(InFlight):
    """An `InFlight` whose `held` is built on first use.

    DELIVER creates it instead of a plain `InFlight`. It keeps two lists of integers. Most such deliveries are
    acknowledged whole, so `MessageSpan` objects are created only when something reads them, and the reply's ranges
    only on the leader. Which form a delivery has is not part of the replicated state.
    """

    __slots__ = ("_spans", "whole")

    def __init__(self, session: int, *, since: int, visibility: int, deadline: int, ranges: ScatteredRanges) -> None:
        super().__init__(session, since=since, visibility=visibility, deadline=deadline, held=[])
        self.whole: ScatteredRanges | None = ranges
        """Its ranges, until `held` is used."""

    @property
    def held(self) -> list[MessageSpan]:
        if self.whole is not None:
            starts, stops = sorted(self.whole.starts), sorted(self.whole.stops)
            self.held = as_spans(zip(starts, stops, repeat(1), repeat(0), repeat(())))
        return self._spans

    @held.setter
    def held(self, spans: list[MessageSpan]) -> None:
        self._spans = spans
        self.whole = None

    @property
    def span_count(self) -> int:
        return len(self._spans if self.whole is None else self.whole)
