"""Finds the deliveries in flight that an ack, nack or extend names, moves their deadlines, and removes empty ones.

A command names a delivery by an item: a range of its offsets. A delivery is a packed row, an object, or compressed
in chunks (`state.deliveries`), and snapshots show which. `find_for_update` makes it an object, so only apply may
call it: if a leader did so alone, its digest would differ from its followers'. Everything else uses `find_delivery`.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from raftq.broker.queue.commands.core import SUBSCRIPTION_OF, DeliveryItem, ItemFields
from raftq.broker.queue.commands.decoding import BULK_ITEMS, ItemColumns, by_delivery, fields_of
from raftq.broker.queue.state import deliveries
from raftq.broker.queue.state.deliveries import InFlight
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import MessageSpan, not_taken

SCANNED_PER_ITEM: Final = 16
"""One pass over a delivery replaces a search for each item if it visits at most this much per item."""

Stale = tuple[int, int, int, int, int]
"""The queue, partition, delivery, start and stop of a range that is no longer in its delivery."""


@dataclass(slots=True)
class FoundDelivery:
    """A delivery in flight, with its partition and subscription."""

    partition: Partition
    subscription: Subscription
    delivery: int
    """The id of `flight`."""
    flight: InFlight


def find_delivery(state: QueueGroupState, item: ItemFields) -> FoundDelivery | None:
    """The delivery that an item names, read-only; None if it has ended or is being requeued.

    It may lack the spans (runs of adjacent messages) outside the item's range. An empty range decompresses none.
    """
    queue, number, name, delivery, start, stop = item
    partition = state.partitions.get((queue, number))
    subscription = partition.subscriptions.get(name) if partition else None
    if partition is None or subscription is None:
        return None
    flight = subscription.in_flight.peek(delivery, start, stop)
    if flight is None or state.is_ending(delivery, flight):
        return None
    return FoundDelivery(partition, subscription, delivery, flight)


def find_for_update(state: QueueGroupState, item: ItemFields) -> FoundDelivery | None:
    """Like `find_delivery`, but for modification. It calls `state.touch` on the partition."""
    queue, number, name, delivery, start, stop = item
    partition = state.partitions.get((queue, number))
    subscription = partition.subscriptions.get(name) if partition else None
    if partition is None or subscription is None:
        return None
    state.touch(partition)
    flight = subscription.in_flight.get(delivery, start, stop)
    if subscription.in_flight_messages > deliveries.CROWDED:
        state.crowded[subscription] = None
    if flight is None or not flight.deadline:
        return None
    if state.requeueing and state.is_ending(delivery, flight):
        return None
    return FoundDelivery(partition, subscription, delivery, flight)


def each_delivery(
    state: QueueGroupState, items: Sequence[DeliveryItem]
) -> Iterator[tuple[DeliveryItem, FoundDelivery | None]]:
    """Yield each item with its delivery, for modification. Compressed spans that are adjacent are loaded at once."""
    prepare_many(state, items)
    for run in by_delivery(items):
        without_range = None
        if type(run) is ItemColumns:
            start = min(run.starts)
            stop = max(run.stops)
            if stop - start <= SCANNED_PER_ITEM * len(run):
                find_for_update(state, DeliveryItem(*run.delivery, start, stop))
                without_range = DeliveryItem(*run.delivery, start=0, stop=0)
        for item in run:
            # An earlier item may have ended the delivery, so look it up again.
            yield item, find_for_update(state, without_range or item)


def prepare_many(state: QueueGroupState, items: Sequence[DeliveryItem]) -> None:
    """Load together the compressed deliveries that a command is about to change."""
    if len(items) < BULK_ITEMS or type(items) is ItemColumns:
        return
    for (queue, number, name), run in groupby(fields_of(items), SUBSCRIPTION_OF):
        partition = state.partitions.get((queue, number))
        subscription = partition.subscriptions.get(name) if partition else None
        if partition and subscription and subscription.in_flight.stored:
            state.touch(partition)
            subscription.in_flight.prepare(sorted({delivery for _, _, _, delivery, _, _ in run}))
            state.crowded[subscription] = None


def stale_parts(item: DeliveryItem, found: list[MessageSpan]) -> list[Stale]:
    """The parts of an item outside the ascending spans that were `found` in its delivery."""
    gaps = not_taken(found, item.start, item.stop)
    return [(item.queue, item.partition, item.delivery, start, stop) for start, stop in gaps]


def set_timeout(state: QueueGroupState, held: FoundDelivery, now: int, visibility: int) -> None:
    """Move the deadline to `visibility` from now. A `held` from `find_delivery` may keep the old one."""
    state.touch(held.partition)
    in_flight = held.subscription.in_flight
    in_flight.extend(held.delivery, deadline=now + visibility, visibility=visibility)
    state.watch_deliveries(held.partition, held.subscription)
    state.crowded[held.subscription] = None


def end_delivery(state: QueueGroupState, held: FoundDelivery) -> None:
    """Remove a delivery that has no messages left."""
    subscription = held.subscription
    state.drop_held(subscription, held.flight.session, held.delivery)
    earliest = subscription.in_flight.first_expiry()
    subscription.in_flight.remove(held.delivery)
    if earliest is not None and earliest.delivery == held.delivery:
        # Only a subscription's earliest deadline has a timer, so the next one needs it now.
        state.watch_deliveries(held.partition, subscription)
