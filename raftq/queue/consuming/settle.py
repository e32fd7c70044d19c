"""Ends deliveries: acknowledges, requeues or dead-letters their messages.

Rules:
1. A command affects only the offsets that the delivery still holds. The reply lists the rest as stale.
2. These count as failures against the delivery limit: a nack (unless count=False), an expired delivery, and a
   disconnect without `goodbye`, for the oldest message of each delivery. In a prefetched delivery, expiry and
   disconnect count against the started messages instead (`state.suspects`).
3. At the limit, the same command dead-letters the message with its reason, last error and history.
   A lease of an SQS queue leaves that to the next receive (`receive_limit`).
4. Any other message that would be requeued is discarded if it is removed or below a log's floor, and
   expired if its time to live ended while it was in flight.
5. A failed message waits for the nack's delay, or else for the queue's backoff, which doubles with each failure.
6. With per-key ordering, requeuing a message also requeues the later messages of its key in the same delivery.
"""

from bisect import insort
from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse, groupby
from operator import itemgetter, le
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raftq.endings import DELIVERY_LIMIT, REJECTED, RETENTION, TTL_EXPIRED
from raftq.limits import BACKOFF_MICROS_MAX
from raftq.machine import Applied, Meta
from raftq.queue.commands.core import Ack, Extend, Item, Nack, Start
from raftq.queue.commands.item_columns import ItemColumns
from raftq.queue.config import DISCARD
from raftq.queue.effects import DeadLettered, Effect, Result
from raftq.queue.journal import GIVEN_BACK
from raftq.queue.ordering.fair import FairQueue
from raftq.queue.replies import Settled
from raftq.queue.state import deliveries
from raftq.queue.state.dead_letters import DeadSpan
from raftq.queue.state.deliveries import InFlight
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.scattered import ScatteredFlight
from raftq.queue.state.subscription import Subscription
from raftq.queue.state.suspects import EXPIRED, INTERRUPTED
from raftq.queue.structures.spans import (
    BOUNDS,
    HISTORY_ATTEMPTS,
    START,
    Attempt,
    Span,
    SpanFields,
    as_spans,
    cut,
    not_taken,
)

NACKED = "nacked"
RELEASED = "released"
"""The stored outcome of a delivery that was requeued without a nack or a timeout, as after a disconnect."""


class Ending(NamedTuple):
    """How a delivery attempt ended, if not with an ack."""

    outcome: str
    error: str
    counts: bool
    """Whether it counts against the delivery limit."""
    reject: bool = False
    due: int = 0
    """The earliest log time of the next delivery; 0 is at once."""


NOT_FAILED: Final = Ending(RELEASED, "", counts=False)
"""For messages requeued behind a failed message of their key, or because their queue is being deleted."""

DELIVERY_WORK: Final = 5
"""The work of ending a delivery, apart from its spans; see `tick.STEP_WORK`."""

_ATTEMPT: Final = Struct("<IIQI")

_DELIVERY_OF: Final = itemgetter(0, 1, 2, 3)
_SUBSCRIPTION_OF: Final = itemgetter(0, 1, 2)
_START_OF: Final = itemgetter(4)
_STOP_OF: Final = itemgetter(5)
_STOP: Final = itemgetter(1)
_BULK_ITEMS: Final = 8
"""From this many ranges of one delivery on, an ack tries to settle them together."""


class Held(NamedTuple):
    """A delivery with its partition and subscription."""

    partition: Partition
    subscription: Subscription
    flight: InFlight


def find_held(state: State, item: Item) -> Held | None:
    """The delivery that an item names, read-only. Admission calls this, so it must not change the state.

    It may lack the spans that are outside the item's range.
    """
    queue, number, name, delivery, start, stop = item
    partition = state.partitions.get((queue, number))
    subscription = partition.subscriptions.get(name) if partition else None
    flight = subscription.in_flight.peek(delivery, start, stop) if subscription else None
    if (
        partition is None
        or subscription is None
        or flight is None
        or state.is_ending(delivery, flight)
    ):
        return None
    return Held(partition, subscription, flight)


def _find_for_update(state: State, item: Item) -> Held | None:
    """Like `find_held`, but for modification."""
    queue, number, name, delivery, start, stop = item
    partition = state.partitions.get((queue, number))
    subscription = partition.subscriptions.get(name) if partition else None
    if partition is None or subscription is None:
        return None
    state.touch(partition)
    flight = subscription.in_flight.get(delivery, start, stop)
    if subscription.in_flight_messages > deliveries.CROWDED:
        state.crowded[subscription] = None
    if (
        flight is None
        or not flight.deadline
        or (state.requeueing and state.is_ending(delivery, flight))
    ):
        return None
    return Held(partition, subscription, flight)


def prepare_many(state: State, items: Sequence[Item]) -> None:
    """Bring back together the stored deliveries that a command is about to change."""
    if len(items) < _BULK_ITEMS or isinstance(items, ItemColumns):
        return
    for (queue, number, name), same in groupby(items, _SUBSCRIPTION_OF):
        partition = state.partitions.get((queue, number))
        subscription = partition.subscriptions.get(name) if partition else None
        if partition and subscription and subscription.in_flight.stored:
            state.touch(partition)
            subscription.in_flight.prepare(sorted({item[3] for item in same}))
            state.crowded[subscription] = None


class _Stale:
    """Collects the ranges of a command that their deliveries no longer held."""

    __slots__ = ("found",)

    def __init__(self) -> None:
        self.found: list[tuple[int, int, int, int, int]] = []

    def note(self, item: Item, taken: list[Span]) -> None:
        queue, partition, _, delivery, start, stop = item
        for low, high in not_taken(taken, start, stop):
            self.found.append((queue, partition, delivery, low, high))

    def reply(self) -> Settled:
        return Settled(tuple(self.found))  # type: ignore[arg-type]


def ack(state: State, _: Meta, command: Ack) -> Result[Settled]:
    stale = _Stale()
    changed: dict[Subscription, Partition] = {}
    items = command.items
    for item in items if len(items) < _BULK_ITEMS else _ack_in_bulk(state, items, changed):
        held = _find_for_update(state, item)
        if held is None:
            stale.note(item, [])
            continue
        partition, subscription, flight = held
        changed[subscription] = partition
        taken = cut(flight.held, item[4], item[5])
        if not taken or taken[0].start != item[4] or taken[0].stop != item[5]:
            stale.note(item, taken)
        for span in taken:
            if partition.journal is not None:
                attempt = (item[3], flight.session, span.delivery_count)
                partition.record("acked", subscription, span.start, span.stop, "", attempt)
            partition.finish(subscription, span.start, span.stop)
            subscription.ready_queue.end(span.start, span.stop)
            subscription.settled += span.stop - span.start
            subscription.in_flight_messages -= span.stop - span.start
        if not (flight.held or flight.stored):
            end_delivery(state, partition, subscription, flight, item[3])
    freed: list[Effect] = []
    for subscription, partition in changed.items():
        partition.trim()
        freed += partition.freed_in(subscription)
    return Applied(stale.reply(), tuple(freed))


def predict_ack(state: State, command: Ack) -> Settled | None:
    """The reply of `ack` if it names one range that its delivery holds; otherwise None."""
    held = find_held(state, command.items[0]) if len(command.items) == 1 else None
    if held is None or not held.partition.config.is_predictable:
        return None
    start, stop = command.items[0][4:]
    is_held = any(span.start <= start and stop <= span.stop for span in held.flight.held)
    return Settled(()) if is_held else None


def _ack_in_bulk(
    state: State, items: Sequence[Item], changed: dict[Subscription, Partition]
) -> Iterator[Item]:
    """Settle the items that name a whole delivery or lie within a span, and yield the others in order.

    Priorities and delays scatter a delivery over about one span per message.
    """
    prepare_many(state, items)
    for where, same, starts, stops in _by_delivery(items):
        first = (*where, starts[0], stops[0])
        held = _find_for_update(state, first) if len(same) >= _BULK_ITEMS else None
        if held is None or held.partition.journal is not None or held.partition.config.is_sqs_fifo:
            yield from same
            continue
        partition, subscription, flight = held
        changed[subscription] = partition
        if 0 < flight.stored <= 16 * len(same):
            subscription.in_flight.get(where[3])
        others: list[Item] = []
        is_keyed = partition.traits.keys is not None and not partition.is_fair
        if not is_keyed and _is_whole_delivery(flight, starts, stops):
            flight.held = []
        elif _suits_bulk(flight, starts, stops):
            starts, stops, others = _cut_within_spans(flight, same)
        else:
            yield from same
            continue
        messages = partition.finish_all(subscription, starts, stops)
        subscription.settled += messages
        subscription.in_flight_messages -= messages
        if isinstance(subscription.ready_queue, FairQueue):
            subscription.ready_queue.end_all(starts, stops)
        elif partition.traits.keys is not None:
            for start, stop in zip(starts, stops, strict=True):
                subscription.ready_queue.end(start, stop)
        if not (flight.held or flight.stored):
            end_delivery(state, partition, subscription, flight, where[3])
        yield from others


def _by_delivery(
    items: Sequence[Item],
) -> Iterator[tuple[tuple[int, int, str, int], Sequence[Item], list[int], list[int]]]:
    """Each run of items of one delivery: the delivery, the items, and their starts and stops."""
    if isinstance(items, ItemColumns):
        yield items.delivery, items, items.starts, items.stops
        return
    for where, group in groupby(items, _DELIVERY_OF):
        same = list(group)
        yield where, same, list(map(_START_OF, same)), list(map(_STOP_OF, same))


def _is_whole_delivery(flight: InFlight, starts: list[int], stops: list[int]) -> bool:
    """Whether the ranges name each message of the delivery once, however they are split and ordered."""
    if isinstance(flight, ScatteredFlight) and flight.whole is not None:
        own_starts, own_stops = flight.whole.starts, flight.whole.stops
    elif len(flight.held) <= 2 * len(starts):
        own_starts, own_stops = list(map(START, flight.held)), list(map(_STOP, flight.held))
    else:
        return False
    if starts == own_starts and stops == own_stops:
        return True
    # The ranges that contain an offset are those that start up to it, less those that stop up to it.
    # That number is the same on both sides for every offset exactly if these edges are equal.
    return sorted(starts + own_stops) == sorted(own_starts + stops)


def _suits_bulk(flight: InFlight, starts: list[int], stops: list[int]) -> bool:
    """Whether a pass over the delivery pays, and the ranges are disjoint, so their order does not matter."""
    return len(flight.held) <= 16 * len(starts) and all(map(le, sorted(stops), sorted(starts)[1:]))


def _cut_within_spans(
    flight: InFlight, items: Sequence[Item]
) -> tuple[list[int], list[int], list[Item]]:
    """Remove the disjoint items that lie within one span; return their starts and stops, and the other items."""
    spans = dict(zip(map(BOUNDS, flight.held), flight.held, strict=True))
    whole: list[Item] = []
    others: list[Item] = []
    for item in items:
        (whole if spans.pop(item[4:], None) else others).append(item)
    flight.held = list(spans.values())
    if len(others) >= _BULK_ITEMS:
        flight.held, inside = _split(flight.held, sorted(others, key=_START_OF))
        whole += inside
        others = list(filterfalse(set(inside).__contains__, others))
    return list(map(_START_OF, whole)), list(map(_STOP_OF, whole)), others


def _split(spans: list[Span], items: list[Item]) -> tuple[list[Span], list[Item]]:
    """What is left of the spans without the ascending items that lie within one, and those items."""
    left: list[SpanFields] = []
    inside, at = [], 0
    for start, stop, count, failures, history in spans:
        low = start
        while at < len(items) and (item := items[at])[4] < stop:
            at += 1
            if low <= item[4] < item[5] <= stop:
                if low < item[4]:
                    left.append((low, item[4], count, failures, history))
                low = item[5]
                inside.append(item)
        if low < stop:
            left.append((low, stop, count, failures, history))
    return as_spans(left), inside


def _each_held(state: State, items: Sequence[Item]) -> Iterator[tuple[Item, Held | None]]:
    """`_find_for_update` for each item in turn. Stored spans that lie close together are fetched at once."""
    if len(items) < _BULK_ITEMS:
        yield from ((item, _find_for_update(state, item)) for item in items)
        return
    prepare_many(state, items)
    for where, same, starts, stops in _by_delivery(items):
        start, stop = min(starts), max(stops)
        is_dense = len(same) >= _BULK_ITEMS and stop - start <= 16 * len(same)
        if is_dense:
            _find_for_update(state, (*where, start, stop))
        for item in same:
            yield item, _find_for_update(state, (*where, 0, 0) if is_dense else item)


def nack(state: State, meta: Meta, command: Nack) -> Result[Settled]:
    stale = _Stale()
    effects: list[Effect] = []
    due = meta.log_time + command.delay if command.delay else 0
    outcome = REJECTED if command.reject else NACKED
    ending = Ending(outcome, command.reason, command.counts, command.reject, due)
    requeued_behind: dict[tuple[int, int, str, int], list[Span]] = {}
    """By delivery, the spans that this command has already requeued behind a nacked message."""
    for item, held in _each_held(state, command.items):
        requeued = cut(requeued_behind.get(item[:4], []), item[4], item[5])
        if held is None:
            stale.note(item, requeued)
            continue
        if held.flight.stored and held.partition.traits.keys is not None:
            held.subscription.in_flight.get(item[3])  # Any span may be a successor.
        unsettled = held.flight.held
        taken = cut(unsettled, item[4], item[5])
        stale.note(item, sorted([*taken, *requeued]) if requeued else taken)
        behind: list[Span] = []
        if taken and not command.reject:
            for part in held.subscription.ready_queue.successors(unsettled, taken):
                behind += cut(unsettled, *part)
        effects += requeue(state, meta, *held, item[3], taken, ending)
        if behind:
            for span in behind:
                insort(requeued_behind.setdefault(item[:4], []), span, key=START)
            effects += requeue(state, meta, *held, item[3], behind, NOT_FAILED)
    return Applied(stale.reply(), tuple(effects))


def extend(state: State, meta: Meta, command: Extend) -> Result[Settled]:
    """Move each delivery's deadline to `visibility` from now, unless it is already later."""
    stale = _Stale()
    for item in command.items:
        held = find_held(state, item)
        found = cut(held.flight.held.copy(), item[4], item[5]) if held else []
        stale.note(item, found)
        if held is None or not found:
            continue
        partition, subscription, flight = held
        deadline = meta.log_time + command.visibility
        if deadline > flight.deadline:
            state.touch(partition)
            visibility = command.visibility
            subscription.in_flight.extend(item[3], deadline=deadline, visibility=visibility)
            state.watch_deliveries(partition, subscription)
            state.crowded[subscription] = None
    return Applied(stale.reply())


def mark_started(state: State, _: Meta, command: Start) -> Result[Settled]:
    """Records that prefetched messages are about to reach a handler."""
    stale = _Stale()
    for item in command.items:
        held = _find_for_update(state, item)
        found = cut(held.flight.held.copy(), item[4], item[5]) if held else []
        stale.note(item, found)
        if held is not None and held.flight.started is not None:
            for span in found:
                for part in list(held.flight.started.missing(span.start, span.stop)):
                    held.flight.started.add(*part)
    return Applied(stale.reply())


def interrupt(state: State, meta: Meta, held: Held, delivery: int, failure: Ending) -> list[Effect]:
    """End a prefetched delivery: started messages get `failure`, and the others are requeued."""
    flight = held.flight
    started = [span for part in flight.started or () for span in cut(flight.held, *part)]
    effects = requeue(state, meta, *held, delivery, started, failure) if started else []
    rest, flight.held = flight.held, []
    if rest:
        ending = Ending(INTERRUPTED, "", counts=False)
        effects += requeue(state, meta, *held, delivery, rest, ending)
    return effects


def time_out(state: State, meta: Meta, held: Held, delivery: int) -> list[Effect]:
    """Requeue the spans of a delivery whose deadline has passed."""
    ending = Ending(EXPIRED, "", counts=True)
    if held.flight.started is not None:
        return interrupt(state, meta, held, delivery, ending)
    taken, held.flight.held = held.flight.held, []
    return requeue(state, meta, *held, delivery, taken, ending)


def end_delivery(
    state: State,
    partition: Partition,
    subscription: Subscription,
    flight: InFlight,
    delivery: int,
) -> None:
    """Remove a delivery that holds no more messages."""
    state.drop_held(subscription, flight.session, delivery)
    was_first = subscription.in_flight.first_expiry()
    subscription.in_flight.remove(delivery)
    if was_first is not None and was_first.delivery == delivery:
        state.watch_deliveries(partition, subscription)


def requeue(
    state: State,
    meta: Meta,
    partition: Partition,
    subscription: Subscription,
    flight: InFlight,
    delivery: int,
    taken: list[Span],
    ending: Ending,
) -> list[Effect]:
    """Requeue, delay or dead-letter spans cut from a delivery. The caller has touched the partition."""
    now = meta.log_time
    attempt = Attempt(delivery, flight.session, flight.since, now, ending.outcome, ending.error)
    is_sqs = partition.config.is_sqs
    limit = 0 if is_sqs and not flight.session else partition.delivery_limit
    dead: list[Span] = []
    dead_lettered: list[DeadLettered] = []
    reason = REJECTED if ending.reject else DELIVERY_LIMIT
    # With per-key ordering, finishing a message may unblock others.
    revived, first_due = bool(partition.freed), False
    for start, stop, delivery_count, failures, history in taken:
        failures += ending.counts
        if is_sqs and len(history) >= HISTORY_ATTEMPTS:
            # SQS reports the time of the first receive.
            history = (history[0], *history[2:], attempt)
        else:
            history = (*history[1 - HISTORY_ATTEMPTS :], attempt)
        span = Span(start, stop, delivery_count, failures, history)
        subscription.in_flight_messages -= stop - start
        if ending.reject or (ending.counts and limit and failures >= limit):
            if partition.journal is not None:
                _record_end(partition, subscription, span, attempt, ending, due=None)
            dead.append(span)
            continue
        due = ending.due
        if not due and ending.counts and partition.config.backoff_us:
            due = now + _backoff(partition, span)
        if partition.journal is not None:
            _record_end(partition, subscription, span, attempt, ending, due=max(due, now))
        for piece in _still_deliverable(partition, subscription, span, now, dead_lettered):
            if due > now:
                first_due |= subscription.delay(due, piece)
                if partition.skips_retries:
                    partition.note_unevictable(piece.start, piece.stop)
            else:
                subscription.ready_queue.requeue(piece)
                revived = True
    if first_due:
        state.watch_delayed(partition, subscription)
    if not (flight.held or flight.stored) and delivery in subscription.in_flight:
        end_delivery(state, partition, subscription, flight, delivery)
    for span in dead:
        dead_lettered.append(dead_letter(partition, subscription, span, reason, ending.error, now))
        subscription.ready_queue.end(span.start, span.stop)
    partition.trim()
    return [*(subscription.available if revived else ()), *dict.fromkeys(dead_lettered)]


def _record_end(
    partition: Partition,
    subscription: Subscription,
    span: Span,
    attempt: Attempt,
    ending: Ending,
    due: int | None,
) -> None:
    is_given_back = ending.outcome == NACKED and not ending.counts and not ending.error
    kind = GIVEN_BACK if is_given_back else ending.outcome
    ended = (attempt.delivery, attempt.session, span.delivery_count)
    partition.record(kind, subscription, span.start, span.stop, attempt.error, ended, due)


def _backoff(partition: Partition, span: Span) -> int:
    """Exponential backoff in microseconds, less up to half as deterministic jitter."""
    longest = min(partition.config.backoff_us << min(span.failures - 1, 40), BACKOFF_MICROS_MAX)
    attempt = _ATTEMPT.pack(partition.queue, partition.number, span.start, span.failures)
    return longest - xxh3_64_intdigest(attempt) % (longest // 2 + 1)


def _still_deliverable(
    partition: Partition,
    subscription: Subscription,
    span: Span,
    now: int,
    dead_lettered: list[DeadLettered],
) -> list[Span]:
    """Return the parts of a span that can be requeued; discard or dead-letter the rest."""
    start, stop = span.start, span.stop
    if start < partition.line.floor:
        start = min(stop, partition.line.floor)
        partition.discard(subscription, span.start, start, RETENTION)
        subscription.ready_queue.end(span.start, start)
    remaining: Iterable[tuple[int, int]] = ((start, stop),)
    if partition.line.removed:
        for low, high in partition.discard_removed(subscription, start, stop):
            subscription.ready_queue.end(low, high)
        remaining = partition.line.removed.missing(start, stop)
    deliverable = []
    for part in remaining:
        for low, high in partition.line.void.covered(*part):
            expired = span._replace(start=low, stop=high)
            dead_lettered += expire(partition, subscription, expired, now)
            subscription.ready_queue.end(low, high)
        for low, high in partition.line.void.missing(*part):
            deliverable.append(span._replace(start=low, stop=high))
    return deliverable


def expire(
    partition: Partition, subscription: Subscription, span: Span, now: int
) -> tuple[DeadLettered, ...]:
    """Discard or dead-letter messages whose time to live has passed."""
    if partition.config.on_expiry == DISCARD:
        partition.discard(subscription, span.start, span.stop, TTL_EXPIRED)
        return ()
    return (dead_letter(partition, subscription, span, TTL_EXPIRED, "", now),)


def dead_letter(
    partition: Partition, subscription: Subscription, span: Span, reason: str, error: str, now: int
) -> DeadLettered:
    """Turn a span into dead letters."""
    start, stop, delivery_count, _, history = span
    if not error:
        # An expiry has no error text, so keep the last one that a consumer reported.
        error = next((attempt.error for attempt in reversed(history) if attempt.error), "")
    dead = DeadSpan(start, stop, reason, error, delivery_count, now, history)
    subscription.dead.add(dead)
    partition.record("dead", subscription, start, stop, reason, (0, 0, delivery_count))
    partition.finish(subscription, start, stop)
    return DeadLettered(partition.queue, partition.number, subscription.name, reason)
