"""Applies DELIVER, which assigns ready messages to consumers' receive requests.

It serves the requests (each a `DeliverRequest`) in order, rotating over the queue's partitions. A request gets one
delivery from each partition that serves it, within the delivery limits: a pause, a maximum in flight and a rate.
LEASE takes its messages by the same functions.

Rules:
1. The leader proposes DELIVER when it expects ready messages, but only apply picks the ranges. So a
   nack or an expiry just before it in the log is taken into account.
2. A retry gets what is left of its original's deliveries, since the response may have been lost.
   If nothing is left, it runs again.
3. A request that gets nothing stores no reply, so it can wait and be proposed again with its number.
4. If a receive gets its first delivery from partition n, the next starts at n + 1, so none starves.
5. A partition that has ready messages but must wait (`source_for`) is passed over. Otherwise the rotation would stay
   at it, and starve the others.

`raftq.broker.queue.prediction` foresees which messages the simplest request takes, with the same rotation, byte limit
and deadline.
"""

from collections.abc import Iterable
from itertools import repeat
from operator import attrgetter, itemgetter
from typing import Final

from raftq.base import levels
from raftq.base.ids import Micros, QueueId
from raftq.base.limits import MAX_IN_FLIGHT_MESSAGES
from raftq.broker.queue.commands import Deliver, DeliverRequest
from raftq.broker.queue.commands.layout import DELIVER
from raftq.broker.queue.consuming.checked_sources import source_for, too_many_in_flight
from raftq.broker.queue.consuming.command_numbers import begin_command
from raftq.broker.queue.delivery_limits import UNLIMITED
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.priorities import PriorityQueue
from raftq.broker.queue.ordering.ready_queue import take_ready
from raftq.broker.queue.replies import Delivered, Delivery, Range, Received, TakerResult
from raftq.broker.queue.state import deliveries as in_flight
from raftq.broker.queue.state.deliveries import InFlight, ScatteredFlight, ScatteredRanges
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.in_flight import suspicion
from raftq.broker.queue.state.key_scans import pending_scan
from raftq.broker.queue.state.partition import Partition, has_gathered_expiries
from raftq.broker.queue.state.sessions import Session
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import BOUNDS, MessageSpan, merge_equal
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError
from raftq.log.machine import Applied, Meta

PartitionVisit = tuple[Partition, Subscription, int]
"""One visit of a receive: where to take messages, and at most how many."""

_DELIVERY_COUNT: Final = attrgetter("delivery_count")
_RANGE_FIELDS: Final = itemgetter(*map(MessageSpan._fields.index, Range._fields))
"""The fields that a reply shows of a span, which is a run of adjacent messages with one delivery history."""
_SCATTERED_MESSAGES_MIN: Final = 32
"""For fewer messages, `_take_scattered` does not pay."""

Rotation = dict[tuple[QueueId, str], int]
"""By queue and subscription, the partition at which the next receive starts."""


def partition_visits(partitions: Iterable[Partition], name: str, messages: int) -> list[PartitionVisit]:
    """The order in which a receive visits the partitions that have the subscription `name`.

    A fair queue's partitions first get equal shares, so that one partition's keys cannot fill the
    receive. A second round takes what is still missing.
    """
    found = [(each, each.subscriptions[name], UNLIMITED) for each in partitions if name in each.subscriptions]
    if len(found) < 2 or not any(each.is_fair and each.limits.is_fair for each, _, _ in found):
        return found
    ready = [(partition, each, most) for partition, each, most in found if each.ready_queue.deliverable]
    ready.sort(key=_in_flight)
    shares = [(partition, each, -(-messages // len(ready))) for partition, each, _ in ready]
    return shares + ready + [turn for turn in found if turn not in ready]


def _in_flight(turn: PartitionVisit) -> int:
    """The messages in flight of the key that the partition would serve next. The fewest go first."""
    _, subscription, _ = turn
    if isinstance(subscription.ready_queue, FairQueue):
        return subscription.ready_queue.next_in_flight()
    return subscription.in_flight_messages


def take_messages(
    state: QueueGroupState,
    turn: PartitionVisit,
    now: int,
    effects: list[Effect],
    *,
    wanted: tuple[int, int],
    first: bool,
) -> tuple[list[MessageSpan], int, int]:
    """Take up to the `wanted` messages and bytes; return their ranges, and how much of each is still wanted.

    With `first`, one message may exceed the bytes, or a large one could never be received.
    The caller has called `state.touch` on the partition.
    """
    partition, subscription, most = turn
    messages, message_bytes = wanted
    throttle = subscription.throttle
    is_limited = throttle is not None or partition.is_fair or most < messages
    most = min(most, messages)
    if is_limited:
        if subscription.refill_at():  # This replaces the timer, which would wake others.
            effects += subscription.available
        subscription.refill(now)
    if throttle is not None:
        most = min(most, throttle.room(subscription.in_flight_messages))
    source = source_for(state, partition, subscription, now, effects)
    if source is None:
        found: tuple[list[MessageSpan], int, int] = ([], most, message_bytes)
    else:
        found = take_ready(source, partition.sizes, messages=most, message_bytes=message_bytes, first=first)
    if not is_limited:
        return found
    spans, unused, _ = found
    count = most - unused
    if throttle is not None:
        throttle.spend(count)
    state.watch_limits(partition, subscription)
    if spans:
        # `take_ready` stops counting bytes once it has `most`, but the receive may want more.
        message_bytes -= partition.sizes.total(map(BOUNDS, spans))
    if partition.is_fair:
        spans = merge_equal(spans)  # The result must not depend on how they were taken.
    return spans, messages - count, message_bytes


def may_lease_again(subscription: Subscription, offset: int) -> bool:
    """Whether a message whose lease has timed out may be put in flight again without a delivery."""
    throttle, ready_queue = subscription.throttle, subscription.ready_queue
    if throttle is not None and subscription.in_flight_messages >= throttle.limits.in_flight:
        return False
    return not isinstance(ready_queue, FairQueue) or ready_queue.has_room(offset)


def deliver(state: QueueGroupState, meta: Meta, command: Deliver) -> Result[Delivered]:
    effects: list[Effect] = []
    results = tuple([_serve(state, meta, taker, effects) for taker in command.takers])
    return Applied(Delivered(results), tuple(effects))


def _serve(state: QueueGroupState, meta: Meta, taker: DeliverRequest, effects: list[Effect]) -> TakerResult:
    """Serve one receive request: with new deliveries, those of its original, an error, or nothing."""
    begun = begin_command(state, meta, DELIVER, taker.by)  # The session, or a stored reply or error.
    if isinstance(begun, RaftqError):
        return TakerResult(taker.session, taker.number, (), begun)
    session = begun if isinstance(begun, Session) else state.sessions[taker.session]
    if isinstance(begun, Received):
        again = deliveries_in_flight(state, session, begun.deliveries)
        if again:
            return TakerResult(taker.session, taker.number, again)
    deliveries = _pick(state, meta, session, taker, effects)
    if not deliveries:
        return TakerResult(taker.session, taker.number, (), _refused(state, taker))
    received = Received(tuple([delivery.delivery for delivery in deliveries]))
    session.replies[taker.number] = (DELIVER, received)
    return TakerResult(taker.session, taker.number, tuple(deliveries))


def _refused(state: QueueGroupState, taker: DeliverRequest) -> RaftqError | None:
    """The error for a receive that got nothing; None if it only has to wait."""
    hosted = state.queues.get(taker.queue)
    if not hosted:
        missing = QueueNotFound(f"queue {taker.queue} has no partition here (any more)")
        return moved_away(state, taker.queue) or missing
    if not any(taker.subscription in partition.subscriptions for partition in hosted):
        return InvalidArgument(f"queue {taker.queue} has no subscription {taker.subscription!r}; subscribe first")
    return too_many_in_flight(state, taker.queue, taker.subscription)


def moved_away(state: QueueGroupState, queue: int) -> RaftqError | None:
    """The error for a queue without partitions in service, if they are moving or have moved to another group."""
    return next((each.error() for each in state.transits.values() if each.queue == queue), None)


def in_rotation(state: QueueGroupState, taker: DeliverRequest, session: Session, rotation: Rotation) -> list[Partition]:
    """The partitions that the receive accepts, starting with the next in the rotation."""
    hosted = state.queues.get(taker.queue, [])
    guest = session.guest
    if guest:  # A proxy of another group's session moves with its partition, so it must get nothing of another.
        own = (guest.queue, guest.partition)
        hosted = [each for each in hosted if (each.queue, each.number) == own]
    if taker.partitions:
        accepted = frozenset(taker.partitions)
        hosted = [partition for partition in hosted if partition.number in accepted]
    if len(hosted) < 2:
        return hosted
    turn = rotation.get((taker.queue, taker.subscription), 0)
    first = next((at for at, partition in enumerate(hosted) if partition.number >= turn), 0)
    return hosted[first:] + hosted[:first]


def advance_rotation(state: QueueGroupState, taker: DeliverRequest, first: Partition, rotation: Rotation) -> None:
    """Record the partition of a receive's first delivery (rule 4)."""
    if len(state.queues[taker.queue]) > 1:
        rotation[taker.queue, taker.subscription] = first.number + 1


def visibility_of(taker: DeliverRequest, subscription: Subscription) -> int:
    """The microseconds from a delivery to its deadline."""
    return taker.visibility_us or subscription.config.visibility_timeout_us


def _pick(
    state: QueueGroupState, meta: Meta, session: Session, taker: DeliverRequest, effects: list[Effect]
) -> list[Delivery]:
    """Make a delivery from one partition after another, until the receive has enough."""
    messages = taker.max_messages
    message_bytes = taker.max_bytes
    deliveries: list[Delivery] = []
    hosted = in_rotation(state, taker, session, state.shared.rotation)
    for turn in partition_visits(hosted, taker.subscription, messages):
        partition, subscription, _ = turn
        if not subscription.ready_queue.messages:
            continue
        first = not deliveries
        state.touch(partition)  # Precedes every change, for snapshots in progress.
        wanted = messages
        is_fragmented = subscription.ready_queue.encoding_cost > 1
        held: list[MessageSpan] | ScatteredRanges
        scattered = _take_scattered(state, partition, subscription, meta.log_time, messages, message_bytes)
        if scattered:
            held, messages, message_bytes = scattered
        else:
            held, messages, message_bytes = take_messages(
                state, turn, meta.log_time, effects, wanted=(messages, message_bytes), first=first
            )
        if not held:
            if first and state.has(levels.WAITING_PARTITIONS):
                continue  # Rule 5. The byte budget never stops a first message.
            # A scan sorts new messages into per-key FIFOs, and may not have reached the deliverable ones.
            if subscription.deliverable and not pending_scan(subscription):
                break  # The next message exceeds the remaining byte budget.
            continue

        if is_fragmented:
            # Each message may have been a span of its own, even if `held` shows them merged.
            state.apply_cost += (wanted - messages) // 2
        if first:
            state.touch(state.shared)  # Once for all the deliveries.
            advance_rotation(state, taker, partition, state.shared.rotation)

        flight = _new_flight(session, held, now=meta.log_time, visibility=visibility_of(taker, subscription))
        if taker.prefetch and state.has(levels.PREFETCH):
            flight.started = RangeSet()  # The messages that have reached a handler.
        delivery = state.shared.next_delivery
        state.shared.next_delivery = delivery + 1
        # Build the reply first, because `add` may pack the delivery into a row.
        deliveries.append(_as_delivery(partition, subscription, delivery, flight))
        if partition.journal is not None:
            for span in flight.held:
                attempt = (delivery, session.id, span.delivery_count)
                partition.record("delivered", subscription, span.start, span.stop, "", attempt)
        subscription.in_flight.add(delivery, flight)
        subscription.in_flight_messages += wanted - messages
        if subscription.in_flight_messages > in_flight.CROWDED:
            state.crowded[subscription] = None  # Its oldest deliveries are then compressed.
        subscription.used = meta.log_time
        state.hold(session, partition, subscription, delivery)
        earliest = subscription.in_flight.first_expiry()
        if earliest is not None and earliest.delivery == delivery:
            state.watch_deliveries(partition, subscription)  # Sets the visibility timer.
        if not messages or message_bytes <= 0:
            break
    return deliveries


def _take_scattered(
    state: QueueGroupState,
    partition: Partition,
    subscription: Subscription,
    now: int,
    messages: int,
    message_bytes: int,
) -> tuple[ScatteredRanges, int, int] | None:
    """A faster `take_messages` for many new messages with priorities; None if it does not apply.

    It splits them into other spans, which snapshots show, so it depends on the feature level.
    """
    ready_queue = subscription.ready_queue
    if not isinstance(ready_queue, PriorityQueue) or partition.config.is_sqs:
        return None
    if not state.has(levels.BULK_PRIORITIES):
        return None
    count = min(messages, ready_queue.messages)
    if count < _SCATTERED_MESSAGES_MIN or subscription.throttle:
        return None
    is_full = subscription.in_flight_messages >= MAX_IN_FLIGHT_MESSAGES
    if is_full or state.shared.unfinished_tick or subscription.is_joining:
        return None  # This would bypass the rules of `checked_sources`.
    if has_gathered_expiries(state.level, partition, now):
        return None
    found = ready_queue.take_new(partition.sizes, messages=count, message_bytes=message_bytes)
    if found is None:
        return None
    starts, stops = found
    if count == messages:
        return ScatteredRanges(starts, stops), 0, 0
    taken_bytes = partition.sizes.total_sorted(sorted(starts), sorted(stops))
    return ScatteredRanges(starts, stops), messages - count, message_bytes - taken_bytes


def _new_flight(session: Session, held: list[MessageSpan] | ScatteredRanges, *, now: int, visibility: int) -> InFlight:
    end = now + visibility
    if isinstance(held, list):
        return InFlight(session.id, since=now, visibility=visibility, deadline=end, held=held)
    return ScatteredFlight(session.id, since=now, visibility=visibility, deadline=end, ranges=held)


def deliveries_in_flight(state: QueueGroupState, session: Session, numbers: tuple[int, ...]) -> tuple[Delivery, ...]:
    """The deliveries among `numbers` that are still in flight to the session, with their remaining ranges."""
    found = []
    for number in numbers:
        where = state.held(session, number)
        if where is not None:
            partition, subscription = where
            flight = subscription.in_flight.peek(number)
            assert flight is not None, "a session holds only what is in flight"
            if not state.is_ending(number, flight):
                found.append(_as_delivery(partition, subscription, number, flight))
    return tuple(found)


def _as_delivery(partition: Partition, subscription: Subscription, number: int, flight: InFlight) -> Delivery:
    """A delivery as a reply shows it, with its ranges in the order in which to handle them."""
    where = (partition.queue, partition.number, subscription.name)
    if isinstance(flight, ScatteredFlight) and flight.whole is not None:
        # A copy, so that the delivery does not keep the ranges that the reply builds.
        whole = ScatteredRanges(flight.whole.starts, flight.whole.stops)
        return Delivery(number, *where, Micros(flight.deadline), whole)
    held = subscription.ready_queue.in_delivery_order(flight.held)
    ranges = tuple(map(tuple.__new__, repeat(Range), map(_RANGE_FIELDS, held)))
    if sum(map(_DELIVERY_COUNT, held)) == len(held):  # All are delivered for the first time.
        return Delivery(number, *where, Micros(flight.deadline), ranges)
    suspicions: tuple[int, ...] = ()  # How likely each range has crashed a consumer.
    if flight.started is not None and any(span.history for span in flight.held):
        suspicions = tuple([suspicion(span, subscription.config.delivery_limit) for span in held])
    failures: tuple[int, ...] = ()
    if any(span.failures != span.delivery_count - 1 for span in held):
        failures = tuple([span.failures for span in held])
    return Delivery(number, *where, Micros(flight.deadline), ranges, suspicions, failures)
