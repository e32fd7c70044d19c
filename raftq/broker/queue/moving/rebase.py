"""Adapts a moved or restored partition to the group that it arrives in: its sessions, log time and log indexes.

`loading` calls it on the decoded state, before the partition goes into service. Large sets of compressed rows are
copied in steps, and each row is changed on the way.

Every timestamp is converted to the new group's clock, its log time.
Otherwise its delays, deadlines and TTLs would end early or late by the difference between the clocks.
This is the only code that rewrites these structures, so it reaches into them. A test lists each of their
fields as shifted or timeless. Producer times that are compared only with each other are left alone.
"""

# ruff: noqa: SLF001

from array import array
from collections.abc import Callable, Generator, Iterable, Mapping
from functools import partial
from typing import Final, TypeVar

from raftq.base.limits import UNNAMED_PRODUCER_EXPIRES_US
from raftq.broker.queue.ordering.by_time import NONE_DELIVERED, TimestampQueue
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.priorities import PriorityQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue, ReadyQueue
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.state import deliveries, retries
from raftq.broker.queue.state.dedup import DedupIndex, RecordPages
from raftq.broker.queue.state.deliveries import Deliveries, StoredDeliveries
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.producers import UNKNOWN_CHECKSUM, AssignedBatch, EvictedProducers, Producers
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.chunks import BATCH_ROWS, Steps, batches
from raftq.broker.queue.structures.packed_rows import IntegerRows, Integers, PackedRows, Row
from raftq.broker.queue.structures.schedule import OffsetSchedule
from raftq.broker.queue.structures.spans import Attempt, MessageSpan, SpanRows, read_row, span_row

Rows = TypeVar("Rows", bound=PackedRows)

STEP_ROWS: Final = 256
SORT_COLUMN: Final = 0
"""The column that an index is named after, such as the time in `_by_time`."""

_SIGNED_MAX: Final = (1 << 63) - 1
_UNSIGNED_MAX: Final = (1 << 64) - 1
_TIME_IN_SCHEDULE: Final = 2
_SINCE_IN_HEAD: Final = 2
_DEADLINE_IN_HEAD: Final = 4
_PREFIX_BYTES: Final = 8
"""The delivery id or timestamp that precedes the row of a span (a run of messages) in an index."""

_SESSION_IN_HEAD: Final = 1


def rewritten(old: PackedRows, new: Rows, change: Callable[[Row], Row]) -> Generator[None, None, Rows]:
    """Fill the empty set `new` with the changed rows of `old`, which must have distinct keys."""
    for some in batches(old, STEP_ROWS):
        new.add(map(change, some))
        yield
    return new


def rewrite_column(table: IntegerRows, column: int, change: Callable[[int], int]) -> Steps:
    """Change one column of every row. The rows are added anew, because their order may change."""

    def changed(row: Integers) -> Integers:
        return (*row[:column], change(row[column]), *row[column + 1 :])

    for some in batches(table.take_all(), STEP_ROWS):
        table.add(map(changed, some))
        yield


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


def rebase(
    partition: Partition, *, shift: int, sessions: Mapping[int, int], index: int, keeps_owners: bool
) -> Generator[None, None, Partition]:
    """Change a partition that was just decoded and is in no group, in steps.

    Args:
        partition: The partition to change and return.
        shift: Microseconds to add to its log times.
        sessions: The session that takes over each session's deliveries. Attempt histories keep the old ids.
        index: The log index that a retry of any earlier batch waits for; 0 keeps the indexes.
        keeps_owners: False in another cluster, where user ids and batches' checksums differ.
    """
    yield from _rebase_producers(partition.producers, index, keeps_owners=keeps_owners)
    for subscription in partition.subscriptions.values() if sessions else ():
        yield from _reassign_deliveries(subscription.in_flight, sessions)
    if shift:
        yield from LogTimeShift(shift).partition(partition)
    partition.digest = partition.saved = b""
    return partition


def _rebase_producers(producers: Producers, index: int, *, keeps_owners: bool) -> Steps:
    """Adapt each producer's `window` of recent batches, a flat array of `AssignedBatch` rows.

    A retry would wait for an index of the source's log, which this one may never reach. And a batch's
    checksum covers the queue id, so in another cluster a retry would not match its original.
    """
    fields = len(AssignedBatch._fields)
    indexes = AssignedBatch._fields.index("index")
    checksums = AssignedBatch._fields.index("checksum")
    new_index = array("Q", [index])
    unknown = array("Q", [UNKNOWN_CHECKSUM])
    for some in batches(producers.values()):
        for producer in some:
            if index:
                producer.window[indexes::fields] = new_index * (len(producer.window) // fields)
            if not keeps_owners:
                producer.owner = 0
                producer.window[checksums::fields] = unknown * (len(producer.window) // fields)
        yield


def _reassign_deliveries(in_flight: Deliveries, sessions: Mapping[int, int]) -> Steps:
    """Give deliveries to their new sessions, in all three forms: rows, objects and compressed ones."""

    def holder(session: int) -> int:
        return session and sessions.get(session, session)

    rows = in_flight._rows
    column = deliveries._SESSION
    for positions in batches(rows.positions()):
        for at in positions:
            rows.set(at, column, holder(rows.value(at, column)))
        yield
    for flights in batches(in_flight._objects.values()):
        for flight in flights:
            flight.session = holder(flight.session)
        yield
    stored = in_flight.stored
    if stored is None or all(holder(session) == session for session in stored.holders):
        return
    yield from rewrite_column(stored._heads, _SESSION_IN_HEAD, holder)
    yield from rewrite_column(stored._by_session, SORT_COLUMN, holder)
    # A session and its proxy from an earlier move may both have deliveries.
    merged: dict[int, list[int]] = {}
    for session, (count, messages) in stored.holders.items():
        other_count, other_messages = merged.get(holder(session), (0, 0))
        merged[holder(session)] = [count + other_count, messages + other_messages]
    stored.holders = dict(sorted(merged.items()))
