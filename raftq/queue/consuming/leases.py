"""Leases: deliveries of one message that belong to no session. They need feature level 2.

A lease ends when it is settled or times out, never because a connection closed. It is an ordinary
delivery of session 0, so expiry, delivery limits and per-key order apply unchanged.

In a standard queue with semantics="sqs", a handle names its message for as long as that exists: after its own
lease has ended, it acts on the message's current lease, or on the waiting message.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from raftq.endings import ACKED_LATE, PURGED
from raftq.errors import InvalidArgument, QueueNotFound
from raftq.ids import Partition as PartitionNumber
from raftq.ids import QueueId
from raftq.limits import MAX_LEASES, MAX_RECEIVE_BYTES, SECOND
from raftq.machine import Applied, Meta
from raftq.queue.commands import NO_SESSION, SESSIONLESS, Ack, Item
from raftq.queue.commands.leases import ACK, PURGE, LeaseChange, SettleLeases, TakeLeases
from raftq.queue.config import BY_KEY
from raftq.queue.consuming.deliver import moved_away
from raftq.queue.consuming.limited import may_lease_again, take_messages, turns
from raftq.queue.consuming.overdue import too_many_in_flight
from raftq.queue.consuming.settle import (
    RELEASED,
    Held,
    ack,
    end_delivery,
    find_held,
    prepare_many,
    time_out,
)
from raftq.queue.effects import Effect, Result
from raftq.queue.ordering.fair import FairQueue
from raftq.queue.ordering.message_groups import MessageGroups
from raftq.queue.state.deliveries import InFlight
from raftq.queue.state.group import State
from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription
from raftq.queue.state.suspects import EXPIRED
from raftq.queue.structures.spans import HISTORY_ATTEMPTS, Span

RETRY_MICROS: Final = 300 * SECOND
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
    """Those of each lease."""


class LeasesSettled(NamedTuple):
    """For each change: OK, ACKED_LATE, EXPIRED (the lease is over) or GONE (so is the message)."""

    results: tuple[str, ...]


def take(state: State, meta: Meta, command: TakeLeases) -> Result[Leased]:
    if command.queue not in state.queues:
        missing = QueueNotFound(f"queue {command.queue} has no partition in this group")
        return Applied(moved_away(state, command.queue) or missing)
    subscriptions = _subscriptions(state, command.queue, command.subscription)
    if not subscriptions:
        return Applied(InvalidArgument(f"there is no subscription {command.subscription!r}"))
    if not state.shared.lease_key:
        state.touch(state.shared)
        state.shared.lease_key = command.key
    effects: list[Effect] = []
    taken = list(_renew(state, meta, command, subscriptions)) or list(
        _pick(state, meta, command, subscriptions, effects)
    )
    if not taken and (full := too_many_in_flight(state, command.queue, command.subscription)):
        return Applied(full, tuple(effects))
    leases, failures = [], []
    for delivery, held in taken:
        flight = held.flight
        offset, _, count, failed, history = flight.held[0]
        failures.append(failed)
        first = history[0].handed_out_at if history else flight.since
        leases.append(Lease(held.partition.number, delivery, offset, count, flight.deadline, first))
        if not flight.visibility:
            effects += _time_out(state, meta, held, delivery)
    return Applied(Leased(tuple(leases), tuple(failures)), tuple(dict.fromkeys(effects)))


_Subscriptions = list[tuple[Partition, Subscription]]


def _subscriptions(state: State, queue: QueueId, name: str) -> _Subscriptions:
    """Starts with the partition that is next in the rotation."""
    first = state.shared.rotation.get((queue, name), 0)
    hosted = sorted(state.queues.get(queue, ()), key=lambda each: each.number < first)
    return [(each, each.subscriptions[name]) for each in hosted if name in each.subscriptions]


def _renew(
    state: State, meta: Meta, command: TakeLeases, subscriptions: _Subscriptions
) -> Iterator[tuple[int, Held]]:
    """The leases that an earlier request with this id still holds. Their timeouts restart."""
    for partition, subscription in subscriptions:
        first, stop, since = subscription.lease_requests.get(command.request_id, (0, 0, 0))
        for delivery in range(first, stop) if meta.log_time < since + RETRY_MICROS else ():
            flight = subscription.in_flight.peek(delivery)
            if flight is not None:
                held = Held(partition, subscription, flight)
                if meta.log_time + flight.visibility > flight.deadline:
                    _set_timeout(state, meta, held, delivery, flight.visibility)
                    held = Held(partition, subscription, subscription.in_flight[delivery])
                yield delivery, held


def _pick(
    state: State,
    meta: Meta,
    command: TakeLeases,
    subscriptions: _Subscriptions,
    effects: list[Effect],
) -> Iterator[tuple[int, Held]]:
    messages, size, now = command.max_messages, MAX_RECEIVE_BYTES, meta.log_time
    firsts: dict[Subscription, int] = {}
    for turn in turns([each for each, _ in subscriptions], command.subscription, messages):
        partition, subscription, _ = turn
        if not (messages and size > 0 and subscription.ready_queue.messages):
            continue
        state.touch(partition)
        is_first = messages == command.max_messages
        spans, messages, size = take_messages(
            state, turn, now, effects, wanted=(messages, size), first=is_first
        )
        if not spans:
            continue
        state.touch(state.shared)
        if is_first and len(subscriptions) > 1:
            state.shared.rotation[command.queue, command.subscription] = partition.number + 1
        visibility = command.visibility_us
        if visibility < 0:
            visibility = partition.config.visibility_timeout_us
        delivery = state.shared.next_delivery
        first = firsts.setdefault(subscription, delivery)
        ready_queue = subscription.ready_queue
        if isinstance(ready_queue, MessageGroups):
            spans = ready_queue.in_taken_order(spans)
        for start, stop, count, failures, history in ready_queue.in_delivery_order(spans):
            for offset in range(start, stop):
                one = Span(offset, offset + 1, count, failures, history)
                yield delivery, _begin(partition, subscription, delivery, one, now, visibility)
                delivery += 1
        state.shared.next_delivery = delivery
        state.crowded[subscription] = None
        subscription.used = now
        _forget_requests(subscription, now)
        subscription.lease_requests[command.request_id] = (first, delivery, now)
        end = subscription.in_flight.first_expiry()
        if end is not None and end.delivery >= first:
            state.watch_deliveries(partition, subscription)


def _begin(
    partition: Partition,
    subscription: Subscription,
    delivery: int,
    span: Span,
    now: int,
    visibility: int,
) -> Held:
    flight = InFlight(
        NO_SESSION, since=now, visibility=visibility, deadline=now + visibility, held=[span]
    )
    subscription.in_flight.add(delivery, flight)
    subscription.in_flight_messages += 1
    attempt = (delivery, NO_SESSION, span.delivery_count)
    partition.record("delivered", subscription, span.start, span.stop, "", attempt)
    return Held(partition, subscription, flight)


def _forget_requests(subscription: Subscription, now: int) -> None:
    requests = subscription.lease_requests
    while requests:
        _, stop, since = next(iter(requests.values()))
        is_needed = now < since + RETRY_MICROS and stop - 1 in subscription.in_flight
        if is_needed and len(requests) < MAX_REQUESTS:
            return
        requests.popitem(last=False)


def items_of(command: SettleLeases) -> list[Item]:
    """The command's messages, as ACK names them."""
    return [
        (
            command.queue,
            PartitionNumber(partition),
            command.subscription,
            delivery,
            offset,
            offset + 1,
        )
        for partition, delivery, offset, _ in command.changes
    ]


def settle(state: State, meta: Meta, command: SettleLeases) -> Result[LeasesSettled]:
    results = []
    effects: list[Effect] = []
    acks: list[Item] = []
    acked: set[Item] = set()
    items = items_of(command)
    prepare_many(state, items)
    for change, named in zip(command.changes, items, strict=True):
        item, held = named, find_held(state, named)
        if held is None or held.flight.session or held.flight.held[0].start != change.offset:
            later = None if change.action == PURGE else _later_lease(state, named)
            if later is None:
                results.append(_settle_late(state, meta, command, change, effects))
                continue
            item, held = later
        if change.action == ACK and held.partition.config.is_sqs and item in acked:
            results.append(GONE)
            continue
        results.append(OK)
        if change.action == ACK:
            acks.append(item)
            acked.add(item)
        elif change.action == PURGE:
            effects += _purge(state, held, item[3])
        elif change.action:
            _set_timeout(state, meta, held, item[3], change.action)
        else:
            effects += _time_out(state, meta, held, item[3])
    effects += ack(state, meta, Ack(SESSIONLESS, acks)).effects
    return Applied(LeasesSettled(tuple(results)), tuple(dict.fromkeys(effects)))


def _later_lease(state: State, item: Item) -> tuple[Item, Held] | None:
    """In a standard SQS queue, the lease that now holds the message of an ended one."""
    queue, number, name, delivery, start, stop = item
    partition = state.partitions.get((queue, number))
    if partition is None or not partition.config.is_sqs or partition.config.ordering == BY_KEY:
        return None
    subscription = partition.subscriptions.get(name)
    for _, current in subscription.in_flight.leases_in(start, stop) if subscription else ():
        later = (queue, number, name, current, start, stop)
        held = find_held(state, later)
        if held is not None and _was_in(held.flight.held[0], delivery):
            return later, held
    return None


def _was_in(span: Span, delivery: int) -> bool:
    """Whether the delivery held this message. A forced recovery can give its offset to another."""
    history = span.history
    if len(history) >= HISTORY_ATTEMPTS and delivery < history[1].delivery:
        return True
    return any(attempt.delivery == delivery for attempt in history)


def _settle_late(
    state: State, meta: Meta, command: SettleLeases, change: LeaseChange, effects: list[Effect]
) -> str:
    """A late ack removes a message that is not in flight, unless that could break a key's order."""
    partition = state.partitions.get((command.queue, change.partition))
    subscription = partition.subscriptions.get(command.subscription) if partition else None
    offset = change.offset
    if partition is None or subscription is None or subscription.is_done(offset, offset + 1):
        return GONE
    if (
        change.action == PURGE
        or partition.config.ordering == BY_KEY
        or offset >= partition.next_offset
    ):
        return EXPIRED
    if partition.config.is_sqs:
        effects += subscription.available
        return _change_waiting(state, meta, partition, subscription, change)
    if change.action != ACK:
        return EXPIRED
    state.touch(partition)
    waiting = state.withdraw(partition, subscription, offset, offset + 1)
    partition.discard_all(subscription, waiting, ACKED_LATE)
    partition.trim()
    return ACKED_LATE if waiting else EXPIRED


def _change_waiting(
    state: State, meta: Meta, partition: Partition, subscription: Subscription, change: LeaseChange
) -> str:
    """In a standard SQS queue, delete a waiting message, or hide it again without counting a receive."""
    start, stop = change.offset, change.offset + 1
    if partition.scheduled.waiting.overlaps(start, stop):
        return EXPIRED
    if change.action > 0 and not may_lease_again(subscription, start):
        return EXPIRED
    state.touch(partition)
    waiting = state.withdraw(partition, subscription, start, stop)
    if not waiting:
        return EXPIRED
    (span,) = waiting
    is_its_message = _was_in(span, change.delivery)
    if not (is_its_message and change.action):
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
    _begin(partition, subscription, delivery, span, meta.log_time, change.action)
    if isinstance(subscription.ready_queue, FairQueue):
        subscription.ready_queue.count_outstanding(start, stop)
    state.crowded[subscription] = None
    state.watch_deliveries(partition, subscription)
    return OK


def _purge(state: State, held: Held, delivery: int) -> tuple[Effect, ...]:
    partition, subscription, _ = held
    state.touch(partition)
    flight = subscription.in_flight[delivery]
    start, stop, count, _, _ = flight.held.pop()
    partition.record(RELEASED, subscription, start, stop, "", (delivery, NO_SESSION, count))
    partition.discard(subscription, start, stop, PURGED)
    subscription.ready_queue.end(start, stop)
    subscription.in_flight_messages -= 1
    end_delivery(state, partition, subscription, flight, delivery)
    partition.trim()
    return partition.freed_in(subscription)


def _time_out(state: State, meta: Meta, held: Held, delivery: int) -> list[Effect]:
    partition, subscription, _ = held
    state.touch(partition)
    flight = subscription.in_flight[delivery]
    return time_out(state, meta, Held(partition, subscription, flight), delivery)


def _set_timeout(state: State, meta: Meta, held: Held, delivery: int, visibility: int) -> None:
    state.touch(held.partition)
    deadline = meta.log_time + visibility
    held.subscription.in_flight.extend(delivery, deadline=deadline, visibility=visibility)
    state.watch_deliveries(held.partition, held.subscription)
    state.crowded[held.subscription] = None


def would_be_empty(state: State, command: TakeLeases) -> bool:
    """Whether the command would now neither deliver nor fail, and so needs no log entry."""
    subscriptions = _subscriptions(state, command.queue, command.subscription)
    return bool(subscriptions) and not any(
        each.has_ready or command.request_id in each.lease_requests for _, each in subscriptions
    )


def purge_command(state: State, queue: QueueId, name: str) -> SettleLeases:
    """The command that discards the first `MAX_LEASES` leased messages."""
    changes = (
        LeaseChange(partition.number, delivery, offset, PURGE)
        for partition, subscription in _subscriptions(state, queue, name)
        for delivery, offset in subscription.in_flight.leases()
    )
    return SettleLeases(queue, name, tuple(islice(changes, MAX_LEASES)))
