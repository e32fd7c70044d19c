"""Applies SETTLE_LEASES: acknowledges or purges leased messages, or changes their timeouts.

A lease is a delivery of one message without a session, as HTTP and SQS clients get it (`leases`). The client
names it by a receipt handle.

Rules:
1. An ack after its lease has timed out still removes a message that is not in flight, so that
   finished work is not repeated. With per-key ordering it is refused, to keep the key's order.
   So it is if the message has come again as a new one, after a seek or a redelivery.
2. In a standard queue with semantics="sqs", a handle names its message for as long as that exists.
   After its own lease has ended, it acts on the message's current lease, or on the waiting message.
"""

from raftq.base import levels
from raftq.base.endings import ACKED_LATE, PURGED
from raftq.broker.queue.commands import NO_SESSION, SESSIONLESS, Ack, DeliveryItem
from raftq.broker.queue.commands.leases import ACK, PURGE, LeaseChange, SettleLeases
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.consuming.delivery_lookup import (
    FoundDelivery,
    end_delivery,
    find_delivery,
    prepare_many,
    set_timeout,
)
from raftq.broker.queue.consuming.leases import GONE, OK, LeasesSettled, begin_lease, items_of, time_out_now
from raftq.broker.queue.consuming.limited import may_lease_again
from raftq.broker.queue.consuming.requeueing import RELEASED
from raftq.broker.queue.consuming.settle import ack
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.state.suspects import EXPIRED
from raftq.broker.queue.structures.spans import HISTORY_ATTEMPTS, MessageSpan
from raftq.log.machine import Applied, Meta


def settle(state: QueueGroupState, meta: Meta, command: SettleLeases) -> Result[LeasesSettled]:
    """Apply the changes in order, except that the acks are applied together at the end.

    A timeout of 0 would overtake an ack of the same lease, so the server refuses a mix of the two.
    """
    results = []
    effects: list[Effect] = []
    acks: list[DeliveryItem] = []
    acked: set[DeliveryItem] = set()
    items = items_of(command)
    prepare_many(state, items)
    for change, named in zip(command.changes, items, strict=True):
        item = named
        held = find_delivery(state, item)
        # The id must name a lease of this very message, and never a session's delivery.
        if held is None or held.flight.session or held.flight.held[0].start != change.offset:
            held = None if change.action == PURGE else _later_lease(state, item)
            if held is None:
                results.append(_settle_late(state, meta, command, change, effects))
                continue
            item = item._replace(delivery=held.delivery)
        if change.action == ACK and held.partition.config.is_sqs and item in acked:
            results.append(GONE)  # Two handles of one message must not count as two acks.
            continue
        results.append(OK)
        if change.action == ACK:
            acks.append(item)
            acked.add(item)
        elif change.action == PURGE:
            effects += _purge(state, held)
        elif change.action > 0:  # An action other than ACK and PURGE is the new timeout.
            set_timeout(state, held, meta.log_time, visibility=change.action)
        else:
            effects += time_out_now(state, meta, held)
    effects += ack(state, meta, Ack(SESSIONLESS, acks)).effects
    return Applied(LeasesSettled(tuple(results)), tuple(dict.fromkeys(effects)))


def _later_lease(state: QueueGroupState, item: DeliveryItem) -> FoundDelivery | None:
    """In a standard SQS queue, find the current lease of the message whose earlier lease has ended."""
    partition = state.partitions.get((item.queue, item.partition))
    if partition is None or not partition.config.is_sqs or partition.config.ordering == BY_KEY:
        return None
    subscription = partition.subscriptions.get(item.subscription)
    if subscription is None:
        return None
    for _, current in subscription.in_flight.leases_in(item.start, item.stop):
        held = find_delivery(state, item._replace(delivery=current))
        if held is not None and _was_in(held.flight.held[0], item.delivery):
            return held
    return None


def _was_in(span: MessageSpan, delivery: int) -> bool:
    """Whether this message was in the delivery. A forced recovery can give its offset to another."""
    if len(span.history) >= HISTORY_ATTEMPTS:
        _first, oldest_recent, *_ = span.history
        if delivery < oldest_recent.delivery:
            return True  # A full history has forgotten the attempts between these two.
    return any(attempt.delivery == delivery for attempt in span.history)


def _settle_late(
    state: QueueGroupState, meta: Meta, command: SettleLeases, change: LeaseChange, effects: list[Effect]
) -> str:
    """Apply a change whose lease has ended, and return its result."""
    partition = state.partitions.get((command.queue, change.partition))
    subscription = partition.subscriptions.get(command.subscription) if partition else None
    offset = change.offset
    if partition is None or subscription is None or subscription.is_done(offset, offset + 1):
        return GONE
    if change.action == PURGE or partition.config.ordering == BY_KEY or offset >= partition.next_offset:
        return EXPIRED
    if partition.config.is_sqs:
        effects += subscription.available  # This wakes waiting receives.
        return _change_waiting(state, meta, partition, subscription, change)
    if change.action != ACK:
        return EXPIRED
    if state.has(levels.CHOSEN_MESSAGES) and not _has_returned_from(subscription, change):
        return EXPIRED
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    waiting = state.withdraw(partition, subscription, offset, offset + 1)
    partition.discard_all(subscription, waiting, ACKED_LATE)
    partition.trim()
    return ACKED_LATE if waiting else EXPIRED


def _has_returned_from(subscription: Subscription, change: LeaseChange) -> bool:
    """Whether the message waits, and has this lease in its history."""
    bounds = (change.offset, change.offset + 1)
    retries = (span for _, span in subscription.delayed.overlapping(*bounds))
    spans = (*subscription.ready_queue.tried(*bounds), *retries)
    return any(span.start <= change.offset < span.stop and _was_in(span, change.delivery) for span in spans)


def _change_waiting(
    state: QueueGroupState, meta: Meta, partition: Partition, subscription: Subscription, change: LeaseChange
) -> str:
    """In a standard SQS queue, delete a waiting message, or hide it again without counting a receive."""
    start = change.offset
    stop = change.offset + 1
    if partition.timers.scheduled.waiting.overlaps(start, stop):
        return EXPIRED  # It was never delivered, so no handle is its own.
    if change.action > 0 and not may_lease_again(subscription, start):
        return EXPIRED
    state.touch(partition)
    waiting = state.withdraw(partition, subscription, start, stop)
    if not waiting:
        return EXPIRED
    (span,) = waiting
    is_its_message = _was_in(span, change.delivery)
    if not is_its_message or change.action == 0:
        # Put it back: the handle is another message's, or asks only that it be visible.
        subscription.ready_queue.revive(span)
        return OK if is_its_message else EXPIRED
    if change.action == ACK:
        partition.discard(subscription, start, stop, ACKED_LATE)
        partition.trim()
        return ACKED_LATE
    state.touch(state.shared)
    delivery = state.shared.next_delivery
    state.shared.next_delivery += 1
    # The new lease continues the one that timed out, and will count its failure again.
    span = span._replace(failures=max(span.failures - 1, 0))
    begin_lease(partition, subscription, delivery, span, meta.log_time, change.action)
    if isinstance(subscription.ready_queue, FairQueue):
        subscription.ready_queue.count_outstanding(start, stop)
    state.crowded[subscription] = None  # Its oldest deliveries may then be compressed.
    state.watch_deliveries(partition, subscription)
    return OK


def _purge(state: QueueGroupState, held: FoundDelivery) -> tuple[Effect, ...]:
    """Discard a leased message, and end its lease."""
    partition = held.partition
    subscription = held.subscription
    state.touch(partition)
    held.flight = subscription.in_flight[held.delivery]
    start, stop, count, _, _ = held.flight.held.pop()
    # Only a replay for inspection records this.
    partition.record(RELEASED, subscription, start, stop, "", (held.delivery, NO_SESSION, count))
    subscription.marks = subscription.marks.without(start, stop)
    partition.discard(subscription, start, stop, PURGED)
    subscription.ready_queue.end(start, stop)
    subscription.in_flight_messages -= 1
    end_delivery(state, held)
    partition.trim()
    return partition.freed_in(subscription)
