"""Converts every timestamp in a partition that arrives in another group to that group's clock, its log time.

Otherwise its delays, deadlines and TTLs would end early or late by the difference between the clocks.
This is the only code that rewrites these structures, so it reaches into them. A test lists each of their
fields as shifted or timeless. Producer times that are compared only with each other are left alone.
"""
# ruff: noqa: SLF001

from array import array
from collections.abc import Iterable
from functools import partial
from typing import Final

from raftq.base.limits import UNNAMED_PRODUCER_EXPIRES_US
from raftq.broker.queue.moving.rewrite import SORT_COLUMN, STEP_ROWS, rewrite_column, rewritten
from raftq.broker.queue.ordering.by_time import NONE_DELIVERED, TimestampQueue
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.priorities import PriorityQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue, ReadyQueue
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.state import deliveries, retries
from raftq.broker.queue.state.dedup import DedupIndex
from raftq.broker.queue.state.deliveries import Deliveries
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import EvictedProducers
from raftq.broker.queue.state.stored_deliveries import StoredDeliveries
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.chunks import BATCH_ROWS, Steps, batches
from raftq.broker.queue.structures.packed_rows import PackedRows, Row
from raftq.broker.queue.structures.pages import RecordPages
from raftq.broker.queue.structures.schedule import OffsetSchedule
from raftq.broker.queue.structures.span_rows import SpanRows, read_row, span_row
from raftq.broker.queue.structures.spans import Attempt, MessageSpan

_SIGNED_MAX: Final = (1 << 63) - 1
_UNSIGNED_MAX: Final = (1 << 64) - 1
_TIME_IN_SCHEDULE: Final = 2
_SINCE_IN_HEAD: Final = 2
_DEADLINE_IN_HEAD: Final = 4
_PREFIX_BYTES: Final = 8
"""The delivery id or timestamp that precedes the row of a span (a run of messages) in an index."""


class LogTimeShift:
    """Adds a fixed number of microseconds to every log time in a partition."""

    def __init__(self, micros: int) -> None:
        self._us = micros

    def partition(self, partition: Partition) -> Steps:
        for schedule in partition.timers.schedules:
            yield from self._schedule(schedule)
        if partition.traits.times is not None:  # The timestamps of a queue that is ordered by them.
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

    def _schedule(self, schedule: OffsetSchedule) -> Steps:
        yield from rewrite_column(schedule._by_time, SORT_COLUMN, self._time)
        yield from rewrite_column(schedule._by_offset, _TIME_IN_SCHEDULE, self._time)

    def _time(self, time: int) -> int:
        """Convert one time. 0 means none, so it stays 0 and no other time becomes 0."""
        return time and min(max(time + self._us, 1), _UNSIGNED_MAX)

    def _span(self, span: MessageSpan) -> MessageSpan:
        if not span.history:
            return span
        time = self._time
        history = [
            Attempt(delivery, session, time(since), time(ended), outcome, error)
            for delivery, session, since, ended, outcome, error in span.history
        ]
        return span._replace(history=tuple(history))

    def _row(self, row: Row) -> Row:
        span, time, reason, error = read_row(row)  # A row is a span, packed as numbers and text.
        return span_row(self._span(span), self._time(time), reason, error)

    def _ready_row(self, row: Row) -> Row:
        """Shift a row whose only times are in its history. One without text has no history."""
        _, text = row
        if not text:
            return row
        span, _, _, _ = read_row(row)
        return span_row(self._span(span))

    def _prefixed_row(self, row: Row) -> Row:
        prefixed, text = row
        numbers, text = self._ready_row((prefixed[_PREFIX_BYTES:], text))
        return prefixed[:_PREFIX_BYTES] + numbers, text

    def _timed_row(self, queue: TimestampQueue, row: Row) -> Row:
        """Prefix the row anew. That reads the column of timestamps, which must be shifted first."""
        prefixed, text = row
        [timed] = queue._timed([self._ready_row((prefixed[_PREFIX_BYTES:], text))])
        return timed

    def _timestamps(self, column: MessageColumn) -> Steps:
        micros = self._us
        for values in column.arrays():
            for start in range(0, len(values), BATCH_ROWS):
                part = slice(start, start + BATCH_ROWS)
                shifted = [max(time + micros, -_SIGNED_MAX - 1) for time in values[part]]
                values[part] = array("q", shifted)
                yield

    def _dedup(self, index: DedupIndex) -> Steps:
        assert not index._first_batch, "a decoded index has no expired batches"
        old = index._batches
        index._batches = RecordPages(old._width)
        for part in old.between(0, old.end):
            numbers = array("q", part)  # Two for each batch, of which the first is a time.
            numbers[::2] = array("q", [time + self._us for time in numbers[::2]])
            index._batches.extend(numbers.tobytes())
            yield

    def _evicted(self, evicted: EvictedProducers) -> None:
        """Convert the periods in which producers were evicted. It rounds up, so that nothing is forgotten early."""
        periods = -(-self._us // UNNAMED_PRODUCER_EXPIRES_US)
        evicted.periods = {at + periods: time for at, time in evicted.periods.items()}

    def _subscription(self, subscription: Subscription) -> Steps:
        time = self._time
        subscription.used = time(subscription.used)
        subscription.check_at = time(subscription.check_at)
        subscription.sweep_at = time(subscription.sweep_at)
        if subscription.throttle is not None:
            subscription.throttle.shift(self._us)
        for sweep in subscription.sweeps:  # Purges, redrives and the like.
            sweep.started = time(sweep.started)
            sweep.polled = time(sweep.polled)
        requests = subscription.lease_requests
        for some in batches(list(requests.items())):
            requests.update({name: (first, stop, time(at)) for name, (first, stop, at) in some})
            yield
        dead = subscription.dead
        dead._rows = yield from rewritten(dead._rows, SpanRows(), self._row)
        yield from self._retries(subscription.delayed)
        yield from self._ready(subscription.ready_queue)
        yield from self._deliveries(subscription.in_flight)

    def _retries(self, delayed: retries.Retries) -> Steps:
        delayed._spans = yield from rewritten(delayed._spans, SpanRows(), self._row)
        order = PackedRows(retries._DUE.size)
        delayed._order = yield from rewritten(delayed._order, order, self._due_row)

    def _due_row(self, row: Row) -> Row:
        numbers, _ = row
        due, start = retries._DUE.unpack(numbers)
        return retries._due_row(self._time(due), start)

    def _ready(self, queue: ReadyQueue) -> Steps:
        row = self._ready_row
        if isinstance(queue, FifoQueue):
            queue.waiting._rows = yield from rewritten(queue.waiting._rows, SpanRows(), row)
        elif isinstance(queue, FairQueue):
            waiting = queue.ready.waiting
            waiting._rows = yield from rewritten(waiting._rows, SpanRows(), row)
            if queue.rates is not None:
                yield from queue.rates.shift(self._us)
        elif isinstance(queue, PriorityQueue):
            for fifo in queue._fifos:
                yield from self._ready(fifo)
        elif isinstance(queue, PerKeyQueue):
            stored = queue._fifos._stored
            if stored.past_spans:
                stored.rows = yield from rewritten(stored.rows, SpanRows(), row)
            yield from self._lists(queue._fifos._loose.values())
        else:
            assert isinstance(queue, TimestampQueue), "there is no other ordering"
            if queue.delivered_time > NONE_DELIVERED:
                queue.delivered_time = self._time(queue.delivered_time)
            queue._by_offset = yield from rewritten(queue._by_offset, SpanRows(), row)
            by_time = PackedRows(queue._by_time._key_bytes)
            timed_row = partial(self._timed_row, queue)
            queue._by_time = yield from rewritten(queue._by_time, by_time, timed_row)

    def _lists(self, lists: Iterable[list[MessageSpan]]) -> Steps:
        places = ((spans, at) for spans in lists for at in range(len(spans)))
        for some in batches(places, STEP_ROWS):
            for spans, at in some:
                spans[at] = self._span(spans[at])
            yield

    def _deliveries(self, in_flight: Deliveries) -> Steps:
        rows = in_flight._rows
        time = self._time
        in_flight._expiries = []  # `note_deadline` fills it again.
        for some in batches(rows.positions(), STEP_ROWS):
            for at in some:
                for column in deliveries._SINCE, deliveries._DEADLINE:
                    rows.set(at, column, time(rows.value(at, column)))
                in_flight.note_deadline(rows.number(at), rows.value(at, deliveries._DEADLINE))
            yield
        for flights in batches(in_flight._objects.items()):
            for delivery, flight in flights:
                flight.since = time(flight.since)
                flight.deadline = time(flight.deadline)
                in_flight.note_deadline(delivery, flight.deadline)
            yield
        yield from self._lists(flight.held for flight in in_flight._objects.values())
        if in_flight.stored:  # The compressed deliveries.
            yield from self._stored(in_flight.stored)

    def _stored(self, stored: StoredDeliveries) -> Steps:
        yield from rewrite_column(stored._heads, _SINCE_IN_HEAD, self._time)
        yield from rewrite_column(stored._heads, _DEADLINE_IN_HEAD, self._time)
        yield from rewrite_column(stored._by_deadline, SORT_COLUMN, self._time)
        spans = PackedRows(stored._spans._key_bytes)
        stored._spans = yield from rewritten(stored._spans, spans, self._prefixed_row)
        stored.leader_changes = [(self._time(now), most) for now, most in stored.leader_changes]


class DueTimeShift(LogTimeShift):
    """Converts only the times that decide when a message becomes ready.

    Those are the times of scheduled messages and of retries, and the timestamps of a queue that is ordered by them.
    """

    def partition(self, partition: Partition) -> Steps:
        if partition.timers.scheduled:
            yield from self._schedule(partition.timers.scheduled)
        if partition.traits.times is not None:
            yield from self._timestamps(partition.traits.times)
        for subscription in partition.subscriptions.values():
            if subscription.delayed:
                yield from self._retries(subscription.delayed)
            if isinstance(subscription.ready_queue, TimestampQueue):
                yield from self._ready(subscription.ready_queue)

    def expiries(self, partition: Partition) -> Steps:
        """Convert the times that decide when a message expires, which `partition` leaves alone."""
        for schedule in partition.timers.lifetimes, partition.timers.arrivals:
            if schedule:
                yield from self._schedule(schedule)

    def _span(self, span: MessageSpan) -> MessageSpan:
        """Leave the span as it is, since a delivery history has no due time."""
        return span
