"""Applies LEASE and SETTLE_LEASES. A lease is a delivery of one message that belongs to no session (feature level 2).

Leases serve callers without a lasting connection, such as HTTP and SQS clients, which name one by a receipt handle.
So a lease ends when it is acknowledged, is purged or times out, never because a connection closed. It is an ordinary
delivery of session 0, so expiry, delivery limits and per-key order apply unchanged.

No session stores the reply to LEASE. Instead a retry has the same request id, and gets the same leases.
Otherwise a lost response would hide its messages until they time out.

Rules:
1. An ack after its lease has timed out still removes a message that is not in flight, so that
   finished work is not repeated. With per-key ordering it is refused, to keep the key's order.
   So it is if the message has come again as a new one, after a seek or a redelivery.
2. In a standard queue with semantics="sqs", a handle names its message for as long as that exists.
   After its own lease has ended, it acts on the message's current lease, or on the waiting message.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from raftq.base import levels
from raftq.base.endings import ACKED_LATE, PURGED
from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import MAX_LEASES, MAX_RECEIVE_BYTES, SECOND
from raftq.broker.queue.commands import NO_SESSION, SESSIONLESS, Ack, DeliveryItem
from raftq.broker.queue.commands.lease_commands import (
    ACK,
    PURGE,
    QUEUE_VISIBILITY,
    LeaseChange,
    SettleLeases,
    TakeLeases,
)
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.consuming.checked_sources import too_many_in_flight
from raftq.broker.queue.consuming.deliver import may_lease_again, moved_away, partition_visits, take_messages
from raftq.broker.queue.consuming.delivery_lookup import (
    FoundDelivery,
    end_delivery,
    find_delivery,
    prepare_many,
    set_timeout,
)
from raftq.broker.queue.consuming.requeueing import RELEASED, time_out
from raftq.broker.queue.consuming.settle import ack
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.message_groups import MessageGroups
from raftq.broker.queue.state.deliveries import InFlight
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.in_flight import EXPIRED
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import HISTORY_ATTEMPTS, MessageSpan
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.log.machine import Applied, Meta

RETRY_US: Final = 300 * SECOND
MAX_REQUESTS: Final = 10_000
"""A subscription remembers request ids for that long, and this many in each partition."""


OK: Final = "ok"
GONE: Final = "gone"


class Lease(NamedTuple):
    """One leased message. Times are log times."""

    partition: PartitionNumber
    delivery: int
    offset: int
    delivery_count: int
    deadline: int
    first_delivered_at: int


class Leased(NamedTuple):
    """The reply to LEASE."""

    leases: tuple[Lease, ...]
    failures: tuple[int, ...] = ()
    """For each lease, how many earlier deliveries of its message have failed."""
    may_be_cut_short: bool = False
    """It has only dead-lettered or expired messages. That work is bounded, so others may be ready behind them."""


class LeasesSettled(NamedTuple):
    """The reply to SETTLE_LEASES. Each change has OK, ACKED_LATE, EXPIRED (its lease is over) or GONE (no message)."""

    results: tuple[str, ...]


def take_leases(state: QueueGroupState, meta: Meta, command: TakeLeases) -> Result[Leased]:
    """Lease ready messages, or repeat the leases of a retried request."""
    if command.queue not in state.queues:
        missing = QueueNotFound(f"queue {command.queue} has no partition in this group")
        return Applied(moved_away(state, command.queue) or missing)
    subscriptions = _subscriptions(state, command.queue, command.subscription)
    if not subscriptions:
        return Applied(InvalidArgument(f"there is no subscription {command.subscription!r}"))
    # Apply cannot draw random bytes, so the first LEASE brings the key that signs receipt handles.
    if not state.shared.lease_key:
        state.touch(state.shared)  # Precedes every change, for snapshots in progress.
        state.shared.lease_key = command.key
    effects: list[Effect] = []
    ready_before = _count_ready(subscriptions)
    taken = list(_renew(state, meta, command, subscriptions))
    if not taken:
        taken = list(_pick(state, meta, command, subscriptions, effects))
    refusal = None if taken else too_many_in_flight(state, command.queue, command.subscription)
    if refusal:
        return Applied(refusal, tuple(effects))
    leases, failures = [], []
    for held in taken:
        flight = held.flight
        offset, _, count, failed, history = flight.held[0]  # A lease's only range.
        failures.append(failed)
        first_at = history[0].handed_out_at if history else flight.since
        leases.append(Lease(held.partition.number, held.delivery, offset, count, flight.deadline, first_at))
        if not flight.visibility:
            effects += time_out_now(state, meta, held)
    may_be_cut_short = not taken and _count_ready(subscriptions) < ready_before
    return Applied(Leased(tuple(leases), tuple(failures), may_be_cut_short), tuple(dict.fromkeys(effects)))


_Subscriptions = list[tuple[Partition, Subscription]]


def _subscriptions(state: QueueGroupState, queue: QueueId, name: str) -> _Subscriptions:
    """The subscription in each of the queue's partitions, starting with the next in round-robin order."""
    first = state.shared.rotation.get((queue, name), 0)
    hosted = sorted(state.queues.get(queue, ()), key=lambda each: each.number < first)
    return [(each, each.subscriptions[name]) for each in hosted if name in each.subscriptions]


def _count_ready(subscriptions: _Subscriptions) -> int:
    return sum(each.ready_queue.messages for _, each in subscriptions)


def _renew(
    state: QueueGroupState, meta: Meta, command: TakeLeases, subscriptions: _Subscriptions
) -> Iterator[FoundDelivery]:
    """Yield the leases of an earlier request with this id that are still in flight.

    Their timeouts restart, because the caller has not seen the messages yet.
    """
    now = meta.log_time
    for partition, subscription in subscriptions:
        first, stop, since = subscription.lease_requests.get(command.request_id, (0, 0, 0))
        if now >= since + RETRY_US:
            continue
        for delivery in range(first, stop):
            flight = subscription.in_flight.peek(delivery)
            if flight is not None:
                held = FoundDelivery(partition, subscription, delivery, flight)
                if now + flight.visibility > flight.deadline:
                    set_timeout(state, held, now, flight.visibility)
                    held.flight = subscription.in_flight[delivery]
                yield held


def _pick(
    state: QueueGroupState, meta: Meta, command: TakeLeases, subscriptions: _Subscriptions, effects: list[Effect]
) -> Iterator[FoundDelivery]:
    """Lease ready messages, and remember their delivery ids under the request id."""
    now = meta.log_time
    messages = command.max_messages
    message_bytes = MAX_RECEIVE_BYTES
    # A fair queue's partition can be visited twice, and a retry must find the leases of both.
    first_deliveries: dict[Subscription, int] = {}
    for turn in partition_visits([each for each, _ in subscriptions], command.subscription, messages):
        partition, subscription, _ = turn
        if not (messages and message_bytes > 0 and subscription.ready_queue.messages):
            continue
        state.touch(partition)
        is_first = messages == command.max_messages
        spans, messages, message_bytes = take_messages(
            state, turn, now, effects, wanted=(messages, message_bytes), first=is_first
        )
        if not spans:
            continue
        state.touch(state.shared)
        if is_first and len(subscriptions) > 1:
            state.shared.rotation[command.queue, command.subscription] = partition.number + 1
        visibility = command.visibility_us
        if visibility == QUEUE_VISIBILITY:
            visibility = subscription.config.visibility_timeout_us
        delivery = state.shared.next_delivery
        first = first_deliveries.setdefault(subscription, delivery)
        ready_queue = subscription.ready_queue
        if isinstance(ready_queue, MessageGroups):  # An SQS FIFO queue.
            spans = ready_queue.in_taken_order(spans)
        for start, stop, count, failures, history in ready_queue.in_delivery_order(spans):
            for offset in range(start, stop):
                one = MessageSpan(offset, offset + 1, count, failures, history)
                yield begin_lease(partition, subscription, delivery, one, now, visibility)
                delivery += 1
        state.shared.next_delivery = delivery
        state.crowded[subscription] = None  # Its oldest deliveries may then be compressed.
        subscription.used = now
        _forget_requests(subscription, now)
        subscription.lease_requests[command.request_id] = (first, delivery, now)
        earliest = subscription.in_flight.first_expiry()
        if earliest is not None and earliest.delivery >= first:
            state.watch_deliveries(partition, subscription)


def begin_lease(
    partition: Partition, subscription: Subscription, delivery: int, span: MessageSpan, now: int, visibility: int
) -> FoundDelivery:
    """Put one message in flight. The caller sets the timer."""
    flight = InFlight(NO_SESSION, since=now, visibility=visibility, deadline=now + visibility, held=[span])
    subscription.in_flight.add(delivery, flight)
    subscription.in_flight_messages += 1
    attempt = (delivery, NO_SESSION, span.delivery_count)
    partition.record("delivered", subscription, span.start, span.stop, "", attempt)
    return FoundDelivery(partition, subscription, delivery, flight)


def _forget_requests(subscription: Subscription, now: int) -> None:
    """Drop the oldest request ids while they are too old or too many, or their last lease has ended."""
    requests = subscription.lease_requests
    while requests:
        _, stop, since = next(iter(requests.values()))
        is_needed = now < since + RETRY_US and stop - 1 in subscription.in_flight
        if is_needed and len(requests) < MAX_REQUESTS:
            return
        requests.popitem(last=False)


def items_of(command: SettleLeases) -> list[DeliveryItem]:
    """The command's messages, as ACK names them."""
    return [
        DeliveryItem(command.queue, partition, command.subscription, delivery, offset, offset + 1)
        for partition, delivery, offset, _ in command.changes
    ]


def time_out_now(state: QueueGroupState, meta: Meta, held: FoundDelivery) -> list[Effect]:
    """End a lease whose timeout is 0. `held` may be read-only."""
    state.touch(held.partition)
    held.flight = held.subscription.in_flight[held.delivery]
    return time_out(state, meta, held)


def would_be_empty(state: QueueGroupState, command: TakeLeases) -> bool:
    """Whether the command would now neither deliver nor fail, and so needs no log entry."""
    subscriptions = _subscriptions(state, command.queue, command.subscription)
    return bool(subscriptions) and not any(
        each.has_ready or command.request_id in each.lease_requests for _, each in subscriptions
    )


def purge_command(state: QueueGroupState, queue: QueueId, name: str) -> SettleLeases:
    """The command that discards the first `MAX_LEASES` leased messages."""
    changes = (
        LeaseChange(partition.number, delivery, offset, PURGE)
        for partition, subscription in _subscriptions(state, queue, name)
        for delivery, offset in subscription.in_flight.leases()
    )
    return SettleLeases(queue, name, tuple(islice(changes, MAX_LEASES)))


def settle_leases(state: QueueGroupState, meta: Meta, command: SettleLeases) -> Result[LeasesSettled]:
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
