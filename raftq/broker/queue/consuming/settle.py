"""Applies what consumers say about their messages: ACK, NACK, EXTEND and START.

Each command lists items. An item is a range of offsets in one delivery.

Rules:
1. A command affects only the offsets that are still in its delivery, since another consumer may have
   the others by now. The reply lists those as stale.
2. With per-key ordering, a nack also requeues the later messages of its key in the same delivery,
   which would otherwise overtake it. They have not failed. With a filter, that waits for the nack's last item.
   A filter splits a batch into many items, and only the first would otherwise count as a failure.
3. EXTEND never shortens a delivery: all its messages share the deadline, and the handler of another
   one may rely on it.

Priorities and delays scatter a delivery over about one span per message, and cutting those out one by one is slow.
So `ack` first tries `ack_in_bulk`, which takes many ranges in one pass, and leaves to it what it cannot settle.
"""

from bisect import insort
from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from operator import le

from raftq.base.endings import REJECTED
from raftq.broker.queue.commands.core import DELIVERY_OF, Ack, DeliveryItem, DeliveryKey, Extend, Nack, Start
from raftq.broker.queue.commands.decoding import BULK_ITEMS, ItemColumns, by_delivery
from raftq.broker.queue.consuming import requeueing
from raftq.broker.queue.consuming.delivery_lookup import (
    SCANNED_PER_ITEM,
    FoundDelivery,
    Stale,
    each_delivery,
    end_delivery,
    find_delivery,
    find_for_update,
    prepare_many,
    set_timeout,
    stale_parts,
)
from raftq.broker.queue.consuming.requeueing import NACKED, NOT_FAILED, AttemptEnd, ack_marked, requeue
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.replies import Settled
from raftq.broker.queue.state.deliveries import InFlight, ScatteredFlight
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import BOUNDS, START, MessageSpan, SpanFields, as_spans, cut
from raftq.log.machine import Applied, Meta

_Bounds = tuple[int, int]
"""A start and a stop."""


def ack_in_bulk(
    state: QueueGroupState, items: Sequence[DeliveryItem], changed: dict[Subscription, Partition]
) -> Iterator[DeliveryItem]:
    """Settle the items that name a whole delivery or lie within a span, and yield the others.

    Settle each of those before asking for the next, so that deliveries change in the command's order.
    """
    prepare_many(state, items)  # Loads their compressed deliveries together.
    for run in by_delivery(items):
        yield from _ack_run(state, run, changed) if type(run) is ItemColumns else run


def _ack_run(
    state: QueueGroupState, run: ItemColumns, changed: dict[Subscription, Partition]
) -> Sequence[DeliveryItem]:
    """Settle items of one delivery, and return those that are left."""
    starts = run.starts
    stops = run.stops
    found = find_for_update(state, (*run.delivery, starts[0], stops[0]))
    # A journal needs the delivery count of each span, which this does not read.
    if found is None or found.partition.journal is not None or found.partition.config.is_sqs_fifo:
        return run
    if found.subscription.is_overtaken(found.delivery) or found.subscription.has_marks:
        return run
    partition = found.partition
    subscription = found.subscription
    flight = found.flight  # Its spans are in `held`, apart from `stored` compressed messages.
    changed[subscription] = partition
    if 0 < flight.stored <= SCANNED_PER_ITEM * len(run):
        subscription.in_flight.get(found.delivery)  # This loads all its compressed spans.
    others: list[_Bounds] = []
    is_keyed = partition.traits.keys is not None and not partition.is_fair
    if not is_keyed and _is_whole_delivery(flight, starts, stops):
        flight.held = []
    elif len(flight.held) <= SCANNED_PER_ITEM * len(run) and _are_disjoint(starts, stops):
        taken, others = _cut_within_spans(flight, zip(starts, stops, strict=True))
        starts = [start for start, _ in taken]
        stops = [stop for _, stop in taken]
    else:
        return run
    messages = partition.backlog.finish_all(subscription, starts, stops)
    subscription.settled += messages
    subscription.in_flight_messages -= messages
    if isinstance(subscription.ready_queue, FairQueue):
        subscription.ready_queue.end_all(starts, stops)  # This unblocks their keys.
    elif partition.traits.keys is not None:
        for start, stop in zip(starts, stops, strict=True):
            subscription.ready_queue.end(start, stop)
    if not (flight.held or flight.stored):
        end_delivery(state, found)
    return [DeliveryItem(*run.delivery, start, stop) for start, stop in others]


def _is_whole_delivery(flight: InFlight, starts: list[int], stops: list[int]) -> bool:
    """Whether the ranges name each message of the delivery once, however they are split and ordered."""
    # Such a delivery has only its ranges, in `whole`, until `held` is first used.
    if isinstance(flight, ScatteredFlight) and flight.whole is not None:
        own_starts = flight.whole.starts
        own_stops = flight.whole.stops
    elif len(flight.held) <= 2 * len(starts):
        own_starts = [span.start for span in flight.held]
        own_stops = [span.stop for span in flight.held]
    else:
        return False
    if starts == own_starts and stops == own_stops:
        return True
    # The ranges that contain an offset are those that start up to it, less those that stop up to it.
    # That number is the same on both sides for every offset exactly if these edges are equal.
    return sorted(starts + own_stops) == sorted(own_starts + stops)


def _are_disjoint(starts: list[int], stops: list[int]) -> bool:
    """Whether no ranges overlap. Otherwise their order decides which one is stale."""
    next_starts = sorted(starts)[1:]
    return all(map(le, sorted(stops), next_starts))


def _cut_within_spans(flight: InFlight, ranges: Iterable[_Bounds]) -> tuple[list[_Bounds], list[_Bounds]]:
    """Remove the disjoint ranges that lie within one span; return those, and the others."""
    spans = dict(zip(map(BOUNDS, flight.held), flight.held, strict=True))
    taken, others = [], []
    for bounds in ranges:
        if spans.pop(bounds, None):
            taken.append(bounds)
        else:
            others.append(bounds)
    flight.held = list(spans.values())
    if len(others) >= BULK_ITEMS:
        flight.held, inside = _split(flight.held, sorted(others, key=START))
        taken += inside
        others = list(filterfalse(set(inside).__contains__, others))
    return taken, others


def _split(spans: list[MessageSpan], ranges: list[_Bounds]) -> tuple[list[MessageSpan], list[_Bounds]]:
    """What is left of the spans without the ascending ranges that lie within one, and those ranges."""
    left: list[SpanFields] = []
    inside = []
    at = 0
    for span_start, span_stop, count, failures, history in spans:
        kept_from = span_start
        while at < len(ranges):
            start, stop = ranges[at]
            if start >= span_stop:
                break
            if kept_from <= start < stop <= span_stop:
                if kept_from < start:
                    left.append((kept_from, start, count, failures, history))
                kept_from = stop
                inside.append(ranges[at])
            at += 1
        if kept_from < span_stop:
            left.append((kept_from, span_stop, count, failures, history))
    return as_spans(left), inside


def ack(state: QueueGroupState, meta: Meta, command: Ack) -> Result[Settled]:
    """Settle messages for good in their subscription."""
    stale: list[Stale] = []
    changed: dict[Subscription, Partition] = {}
    freed: list[Effect] = []
    items = command.items
    for item in items if len(items) < BULK_ITEMS else ack_in_bulk(state, items, changed):
        held = find_for_update(state, item)
        if held is None:
            stale += stale_parts(item, [])
            continue
        partition = held.partition
        subscription = held.subscription
        flight = held.flight
        changed[subscription] = partition
        # `flight.held` has the delivery's unacknowledged ranges, apart from `stored` compressed messages.
        taken = cut(flight.held, item.start, item.stop)
        settled = taken
        if subscription.has_marks:
            settled = ack_marked(meta, held, taken, freed)
        if subscription.seek is not None and subscription.is_overtaken(item.delivery):
            settled = requeueing.ack_overtaken(held, settled)
            freed += subscription.available
        messages = 0
        for start, stop, delivery_count, _failures, _history in settled:
            if partition.journal is not None:  # Only a replay for inspection keeps one.
                attempt = (item.delivery, flight.session, delivery_count)
                partition.record("acked", subscription, start, stop, "", attempt)
            partition.backlog.finish(subscription, start, stop)
            subscription.ready_queue.end(start, stop)  # This unblocks their keys.
            subscription.settled += stop - start
            subscription.in_flight_messages -= stop - start
            messages += stop - start
        if messages < item.stop - item.start:
            stale += stale_parts(item, taken)
        if not (flight.held or flight.stored):
            end_delivery(state, held)
    for subscription, partition in changed.items():
        partition.trim()  # Drops the data of messages that are no longer needed.
        freed += partition.freed_in(subscription)  # Wakes the receives that were blocked.
    return Applied(_reply(stale), tuple(freed))


def nack(state: QueueGroupState, meta: Meta, command: Nack) -> Result[Settled]:
    """Take messages out of their deliveries, to be retried or dead-lettered."""
    stale: list[Stale] = []
    effects: list[Effect] = []
    due = meta.log_time + command.delay if command.delay else 0
    outcome = REJECTED if command.reject else NACKED
    ending = AttemptEnd(outcome, command.reason, command.counts, command.reject, due)
    # What rule 2 has requeued so far. A later item that names it came in time, so it is not stale.
    successors_of: dict[DeliveryKey, list[MessageSpan]] = {}
    deferred: list[tuple[FoundDelivery, list[tuple[int, int]]]] = []
    for item, held in each_delivery(state, command.items):
        successors = successors_of.setdefault(DELIVERY_OF(item), [])
        requeued = cut(successors, item.start, item.stop) if successors else []
        if held is None:
            stale += stale_parts(item, requeued)
            continue
        if held.flight.stored and held.partition.traits.keys is not None:
            # Any compressed range may have the same key.
            held.subscription.in_flight.get(item.delivery)
        unsettled = held.flight.held
        taken = cut(unsettled, item.start, item.stop)
        stale += stale_parts(item, sorted(taken + requeued) if requeued else taken)
        later: list[tuple[int, int]] = []
        if taken and not command.reject:  # A dead letter does not block its key.
            later = held.subscription.ready_queue.successors(unsettled, taken)
        behind: list[MessageSpan] = []
        if later and held.subscription.filter:
            deferred.append((held, later))
        elif later:
            behind = _cut_all(unsettled, later)
        effects += requeue(state, meta, held, taken, ending)
        if behind:
            for span in behind:
                insort(successors, span, key=START)
            effects += requeue(state, meta, held, behind, NOT_FAILED)
    for held, later in deferred:
        if behind := _cut_all(held.flight.held, later):
            effects += requeue(state, meta, held, behind, NOT_FAILED)
    return Applied(_reply(stale), tuple(effects))


def _cut_all(spans: list[MessageSpan], ranges: list[tuple[int, int]]) -> list[MessageSpan]:
    return [span for start, stop in ranges for span in cut(spans, start, stop)]


def extend(state: QueueGroupState, meta: Meta, command: Extend) -> Result[Settled]:
    """Move each delivery's deadline to `visibility` from now, unless it is already later."""
    stale: list[Stale] = []
    for item in command.items:
        held = find_delivery(state, item)
        found = cut(held.flight.held.copy(), item.start, item.stop) if held else []
        stale += stale_parts(item, found)
        if held and found and meta.log_time + command.visibility > held.flight.deadline:
            set_timeout(state, held, meta.log_time, command.visibility)
    return Applied(_reply(stale))


def mark_started(state: QueueGroupState, _: Meta, command: Start) -> Result[Settled]:
    """Record that prefetched messages are about to reach a handler, so a crash counts against them."""
    stale: list[Stale] = []
    for item in command.items:
        held = find_for_update(state, item)
        found = cut(held.flight.held.copy(), item.start, item.stop) if held else []
        stale += stale_parts(item, found)
        if held is not None and held.flight.started is not None:
            for span in found:
                held.flight.started.include(span.start, span.stop)
    return Applied(_reply(stale))


def _reply(stale: list[Stale]) -> Settled:
    return Settled(tuple(stale))  # type: ignore[arg-type]  # Items have plain integers as ids.
