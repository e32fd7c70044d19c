"""Acknowledges many ranges of a delivery in one pass, as a fast path of `settle.ack`.

A delivery consists of spans, runs of adjacent messages, and an ACK lists items, each a range of one delivery.
Priorities and delays scatter a delivery over about one span per message, and cutting those out one by one is
slow. What this module cannot settle, it leaves to `settle.ack`.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from operator import le

from raftq.broker.queue.commands.core import DeliveryItem
from raftq.broker.queue.commands.item_columns import BULK_ITEMS, ItemColumns, by_delivery
from raftq.broker.queue.consuming.delivery_lookup import SCANNED_PER_ITEM, end_delivery, find_for_update, prepare_many
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.state.deliveries import InFlight
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.scattered import ScatteredFlight
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import BOUNDS, START, MessageSpan, SpanFields, as_spans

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
