"""Adds a difference to every log time in a partition, for a group whose log time differs.

This is the only code that rewrites these structures, so it reaches into them. A test lists each of their
fields as shifted or timeless. Producer times that are compared only with each other are left alone.
"""
# ruff: noqa: SLF001

from array import array
from collections.abc import Iterable
from itertools import islice
from typing import Final

from raftq.limits import UNNAMED_PRODUCER_EXPIRES_MICROS
from raftq.queue.moving.rewrite import STEP_ROWS, rewrite_column, rewritten
from raftq.queue.ordering.by_time import ByTime
from raftq.queue.ordering.fair import FairQueue
from raftq.queue.ordering.per_key import PerKeyQueue
from raftq.queue.ordering.priorities import PriorityQueue
from raftq.queue.ordering.ready_queue import FifoQueue, ReadyQueue
from raftq.queue.ordering.traits import Column
from raftq.queue.state import deliveries, retries
from raftq.queue.state.dedup import DedupIndex
from raftq.queue.state.deliveries import Deliveries
from raftq.queue.state.partition import Partition
from raftq.queue.state.producers import Evicted
from raftq.queue.state.stored_deliveries import StoredDeliveries
from raftq.queue.state.subscription import Subscription
from raftq.queue.structures.chunks import BATCH_ROWS, Steps, batches
from raftq.queue.structures.packed_rows import PackedRows, Row
from raftq.queue.structures.pages import Pages
from raftq.queue.structures.span_rows import SpanRows, read_row, span_row
from raftq.queue.structures.spans import Attempt, Span

_SIGNED_MAX: Final = (1 << 63) - 1
_UNSIGNED_MAX: Final = (1 << 64) - 1


class Shift:
    """Converts times by a fixed difference."""

    def __init__(self, micros: int) -> None:
        self._micros = micros

    def partition(self, partition: Partition) -> Steps:
        for schedule in partition.timers.schedules:
            yield from rewrite_column(schedule._by_time, 0, self._time)
            yield from rewrite_column(schedule._by_offset, 2, self._time)
        if partition.traits.times is not None:
            yield from self._timestamps(partition.traits.times)
        yield from self._dedup(partition.dedup)
        self._evicted(partition.evicted)
        for producers in batches(partition.producers.values()):
            for producer in producers:
                producer.used = self._time(producer.used)
                producer.check_at = self._time(producer.check_at)
            yield
        for subscription in partition.subscriptions.values():
            yield from self._subscription(subscription)

    def _time(self, time: int) -> int:
        """0 means none, so it stays 0 and no other time becomes 0."""
        return time and min(max(time + self._micros, 1), _UNSIGNED_MAX)

    def _span(self, span: Span) -> Span:
        if not span.history:
            return span
        time = self._time
        history = [
            Attempt(delivery, session, time(since), time(ended), outcome, error)
            for delivery, session, since, ended, outcome, error in span.history
        ]
        return span._replace(history=tuple(history))

    def _row(self, row: Row) -> Row:
        span, time, reason, error = read_row(row)
        return span_row(self._span(span), self._time(time), reason, error)

    def _ready_row(self, row: Row) -> Row:
        """Its owner has no time of its own."""
        return span_row(self._span(read_row(row)[0])) if row[1] else row

    def _prefixed_row(self, row: Row) -> Row:
        numbers, text = self._ready_row((row[0][8:], row[1]))
        return row[0][:8] + numbers, text

    def _timestamps(self, column: Column) -> Steps:
        micros = self._micros
        for values in column.arrays():
            for start in range(0, len(values), BATCH_ROWS):
                part = slice(start, start + BATCH_ROWS)
                shifted = [max(time + micros, -_SIGNED_MAX - 1) for time in values[part]]
                values[part] = array("q", shifted)
                yield

    def _dedup(self, index: DedupIndex) -> Steps:
        assert not index._first_batch, "a decoded index has no expired batches"
        old, index._batches = index._batches, Pages(index._batches._width)
        for part in old.between(0, old.end):
            numbers = array("q", part)
            numbers[::2] = array("q", [time + self._micros for time in numbers[::2]])
            index._batches.extend(numbers.tobytes())
            yield

    def _evicted(self, evicted: Evicted) -> None:
        """Rounds up, so that nothing is forgotten early."""
        periods = -(-self._micros // UNNAMED_PRODUCER_EXPIRES_MICROS)
        evicted.periods = {at + periods: time for at, time in evicted.periods.items()}

    def _subscription(self, subscription: Subscription) -> Steps:
        time = self._time
        subscription.used = time(subscription.used)
        subscription.check_at = time(subscription.check_at)
        subscription.sweep_at = time(subscription.sweep_at)
        if subscription.throttle is not None:
            subscription.throttle.shift(self._micros)
        for sweep in subscription.sweeps:
            sweep.started, sweep.polled = time(sweep.started), time(sweep.polled)
        requests = subscription.lease_requests
        for some in batches(list(requests.items())):
            requests.update({name: (first, stop, time(at)) for name, (first, stop, at) in some})
            yield
        dead, delayed = subscription.dead, subscription.delayed
        dead._rows = yield from rewritten(dead._rows, SpanRows(), self._row)
        delayed._spans = yield from rewritten(delayed._spans, SpanRows(), self._row)
        order = PackedRows(retries._DUE.size)
        delayed._order = yield from rewritten(delayed._order, order, self._due_row)
        yield from self._ready(subscription.ready_queue)
        yield from self._deliveries(subscription.in_flight)

    def _due_row(self, row: Row) -> Row:
        due, start = retries._DUE.unpack(row[0])
        return retries._due_row(self._time(due), start)

    def _ready(self, queue: ReadyQueue) -> Steps:
        row = self._ready_row
        if isinstance(queue, FifoQueue):
            queue.waiting._rows = yield from rewritten(queue.waiting._rows, SpanRows(), row)
        elif isinstance(queue, FairQueue):
            waiting = queue.ready.waiting
            waiting._rows = yield from rewritten(waiting._rows, SpanRows(), row)
            if queue.rates is not None:
                yield from queue.rates.shift(self._micros)
        elif isinstance(queue, PriorityQueue):
            for level in queue._fifos:
                yield from self._ready(level)
        elif isinstance(queue, PerKeyQueue):
            queue._stored.flush()
            queue._stored.rows = yield from rewritten(queue._stored.rows, SpanRows(), row)
            yield from self._lists(queue._fifos.values())
        else:
            assert isinstance(queue, ByTime), "there is no other ordering"
            queue._by_offset = yield from rewritten(queue._by_offset, SpanRows(), row)
            by_time = PackedRows(queue._by_time._key_bytes)
            queue._by_time = yield from rewritten(
                queue._by_time, by_time, lambda old: queue._timed([row((old[0][8:], old[1]))])[0]
            )

    def _lists(self, lists: Iterable[list[Span]]) -> Steps:
        places = ((spans, at) for spans in lists for at in range(len(spans)))
        while some := list(islice(places, STEP_ROWS)):
            for spans, at in some:
                spans[at] = self._span(spans[at])
            yield

    def _deliveries(self, in_flight: Deliveries) -> Steps:
        rows, time = in_flight._rows, self._time
        in_flight._expiries = []
        positions = rows.positions()
        while some := list(islice(positions, STEP_ROWS)):
            for at in some:
                for column in deliveries._SINCE, deliveries._DEADLINE:
                    rows.set(at, column, time(rows.value(at, column)))
                in_flight.note_deadline(rows.number(at), rows.value(at, deliveries._DEADLINE))
            yield
        for flights in batches(in_flight._objects.items()):
            for delivery, flight in flights:
                flight.since, flight.deadline = time(flight.since), time(flight.deadline)
                in_flight.note_deadline(delivery, flight.deadline)
            yield
        yield from self._lists(flight.held for flight in in_flight._objects.values())
        if in_flight.stored:
            yield from self._stored(in_flight.stored)

    def _stored(self, stored: StoredDeliveries) -> Steps:
        since, deadline = 2, 4
        yield from rewrite_column(stored._heads, since, self._time)
        yield from rewrite_column(stored._heads, deadline, self._time)
        yield from rewrite_column(stored._by_deadline, 0, self._time)
        spans = PackedRows(stored._spans._key_bytes)
        stored._spans = yield from rewritten(stored._spans, spans, self._prefixed_row)
        stored.leader_changes = [(self._time(now), most) for now, most in stored.leader_changes]
