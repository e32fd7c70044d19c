"""Applies LEASE. A lease is a delivery of one message that belongs to no session (feature level 2).

Leases serve callers without a lasting connection, such as HTTP clients. So a lease ends when it is
settled (`lease_changes`) or times out, never because a connection closed. It is an ordinary delivery
of session 0, so expiry, delivery limits and per-key order apply unchanged.

No session stores the reply. Instead a retry has the same request id, and gets the same leases.
Otherwise a lost response would hide its messages until they time out.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import MAX_LEASES, MAX_RECEIVE_BYTES, SECOND
from raftq.broker.queue.commands import NO_SESSION, DeliveryItem
from raftq.broker.queue.commands.leases import PURGE, QUEUE_VISIBILITY, LeaseChange, SettleLeases, TakeLeases
from raftq.broker.queue.consuming.deliver import moved_away
from raftq.broker.queue.consuming.delivery_lookup import FoundDelivery, set_timeout
from raftq.broker.queue.consuming.limited import partition_visits, take_messages
from raftq.broker.queue.consuming.overdue import too_many_in_flight
from raftq.broker.queue.consuming.requeueing import time_out
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.ordering.message_groups import MessageGroups
from raftq.broker.queue.state.deliveries import InFlight
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import MessageSpan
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


def take(state: QueueGroupState, meta: Meta, command: TakeLeases) -> Result[Leased]:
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
