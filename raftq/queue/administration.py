"""What operators and the mapping ask for: partitions, subscriptions, producers, and what becomes of dead
letters: purged, redriven, or forwarded to another queue.
"""

from typing import Final

from raftq.errors import (
    InvalidArgument,
    OffsetOutOfRange,
    QueueFull,
    QueueNotEmpty,
    QueueNotFound,
)
from raftq.ids import GENERATION_EPOCHS, GENERATION_OFFSETS, ProducerId, QueueId
from raftq.ids import Partition as PartitionNumber
from raftq.limits import MAX_ACK_RANGES, MAX_CURSORS, MAX_PRODUCERS
from raftq.machine import Applied, Meta
from raftq.queue.commands.core import (
    EARLIEST,
    LATEST,
    Configure,
    Drop,
    OpenProducer,
    Purge,
    PurgeDead,
    Redrive,
    Subscribe,
    Unsubscribe,
)
from raftq.queue.commands.forward import Forward
from raftq.queue.commands.offsets import Cancel, SetCursor
from raftq.queue.commands.restart import RestartPartition
from raftq.queue.dead_letters import FORWARDED, QUEUE_DELETED, DeadSpan
from raftq.queue.effects import Ended
from raftq.queue.message_bytes import MessageBytes
from raftq.queue.origins import CANCELLED
from raftq.queue.partition import Partition
from raftq.queue.ranges import RangeSet
from raftq.queue.replies import (
    Configured,
    CursorSet,
    Dropped,
    DropWaits,
    Forwarded,
    ProducerOpened,
    Purged,
    Redriven,
    Subscribed,
    Unsubscribed,
)
from raftq.queue.settle import GIVEN_UP, bury, give_back
from raftq.queue.spans import Span
from raftq.queue.state import DELETED_QUEUES, State
from raftq.queue.subscription import Subscription
from raftq.queue.tenants import displaces, make_room_for_producer

MAX_SUBSCRIPTIONS: Final = 256
"""Of one partition: a publish and a settling look at each."""

PURGED: Final = "purged"
PURGED_DEAD: Final = "purged_dead"
UNSUBSCRIBED: Final = "unsubscribed"
SUBSCRIPTION_EXPIRED: Final = "subscription_expired"


def not_here(queue: QueueId, partition: PartitionNumber) -> QueueNotFound:
    return QueueNotFound(f"queue {queue} has no partition {partition} here (any more)")


def configure(state: State, meta: Meta, command: Configure) -> Applied:
    queue, number, version, config, sealed, subscriptions = command
    if state.was_dropped(queue, number):
        return Applied(not_here(queue, number))
    partition = state.partitions.get((queue, number))
    if partition is None:
        partition = Partition(queue, number, version, config)
        partition.sealed = sealed
        state.open_partition(partition)
        for name, expires_us in subscriptions:
            _begin(state, meta, partition, Subscription(queue, name, 0), expires_us)
    elif version > partition.version:
        if partition.config.keeps_other_order(config):
            return Applied(InvalidArgument(f"queue {queue} cannot change the order it keeps"))
        left = _messages_left(partition)
        if sealed and left:
            return Applied(_not_empty(partition, left))
        state.touch(partition)
        if state.level >= 3:
            partition.origins.reconfigure(partition.next_offset, partition.config, config)
        partition.configure(version, config, sealed=sealed)
    return Applied(Configured(partition.version))


def restart_partition(state: State, meta: Meta, command: RestartPartition) -> Applied:
    """Open an empty partition whose offsets and epochs are above those that it had before."""
    queue, number, version, config, _, subscriptions = command.partition
    if state.was_dropped(queue, number) or (queue, number) in state.partitions:
        return Applied(InvalidArgument(f"queue {queue} has had partition {number} in this log"))
    first = command.generation * GENERATION_OFFSETS
    partition = Partition(queue, number, version, config)
    partition.sizes = MessageBytes(end=(first, 0))
    partition.traits.restore([column and (first, b"") for column in partition.traits.encoded()])
    partition.needed_from = partition.released = first
    partition.whole_from = first if config.is_log else None
    partition.epoch = command.generation * GENERATION_EPOCHS
    state.open_partition(partition)
    for name, expires_us in subscriptions:
        _begin(state, meta, partition, Subscription(queue, name, first), expires_us)
    return Applied(Configured(version))


def _messages_left(partition: Partition) -> int:
    return sum(
        subscription.unfinished + subscription.dead.messages
        for subscription in partition.subscriptions.values()
    )


def _not_empty(partition: Partition, left: int) -> QueueNotEmpty:
    return QueueNotEmpty(
        f"queue {partition.queue}, partition {partition.number} still holds {left} messages; drain "
        "it, or delete it with force=True"
    )


def drop(state: State, meta: Meta, command: Drop) -> Applied:
    queue, number, force, forward = command
    partition = state.partitions.get((queue, number))
    if partition is None:
        # Remembered, so that a configuration that comes late does not open it after all.
        if not state.was_dropped(queue, number):
            state.note_dropped(queue, number)
        return Applied(Dropped())
    left = _messages_left(partition)
    if left and not force:
        return Applied(_not_empty(partition, left))
    state.touch(partition)
    if left and forward:
        partition.sealed = True
        effects = _bury_all(state, meta, partition)
        if left := _messages_left(partition):
            return Applied(DropWaits(left), tuple(dict.fromkeys(effects)))
    for subscription in partition.subscriptions.values():
        state.forget_deliveries(subscription)
    state.count_deleted(DELETED_QUEUES, QUEUE_DELETED, left)
    state.close_partition(partition)
    return Applied(Dropped())


def _bury_all(state: State, meta: Meta, partition: Partition) -> list[object]:
    """Whatever nobody has settled becomes a dead letter, also what somebody holds. Gives the effects."""
    effects: list[object] = []
    for subscription in partition.subscriptions.values():
        for delivery, _ in list(subscription.in_flight.items()):
            flight = subscription.in_flight[delivery]
            taken, flight.held = flight.held, []
            effects += give_back(
                state, meta, partition, subscription, flight, delivery, taken, GIVEN_UP
            )
        for span in state.withdraw(partition, subscription, 0, partition.next_offset):
            effects.append(bury(partition, subscription, span, QUEUE_DELETED, "", meta.log_time))
    partition.trim()
    return effects


def subscribe(state: State, meta: Meta, command: Subscribe) -> Applied:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(not_here(command.queue, command.partition))
    name, start = command.subscription, command.start
    known = partition.subscriptions.get(name)
    if known is not None:
        return Applied(Subscribed(known.start))
    if len(partition.subscriptions) >= MAX_SUBSCRIPTIONS:
        return Applied(InvalidArgument(f"a queue has at most {MAX_SUBSCRIPTIONS} subscriptions"))
    first, next_offset = partition.earliest, partition.next_offset
    if start == EARLIEST:
        start = first
    elif start == LATEST:
        start = next_offset
    assert isinstance(start, int), "a start is earliest, latest or an offset"
    if not first <= start <= next_offset:
        return Applied(
            OffsetOutOfRange(
                f"queue {command.queue}, partition {command.partition} has offsets {first} to "
                f"{next_offset}, a subscription cannot start at {start}"
            )
        )
    full = _too_full(partition, *partition.would_count(start))
    if full is not None:
        return Applied(full)
    state.touch(partition)
    _begin(state, meta, partition, Subscription(command.queue, name, start), command.expires_us)
    return Applied(Subscribed(start), partition.subscriptions[name].available)


def _begin(
    state: State, meta: Meta, partition: Partition, subscription: Subscription, expires_us: int
) -> None:
    if expires_us:
        subscription.expires_us, subscription.used = expires_us, meta.log_time
        subscription.check_at = meta.log_time + expires_us
    partition.begin(subscription)
    state.watch_subscription(partition, subscription)


def unsubscribe(state: State, _: Meta, command: Unsubscribe) -> Applied:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(not_here(command.queue, command.partition))
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is None:
        return Applied(Unsubscribed())
    if len(partition.subscriptions) == 1:
        return Applied(
            InvalidArgument(
                f"{command.subscription!r} is the last subscription of queue {command.queue}: without "
                "one its messages would be nobody's; make another first, or delete the queue"
            )
        )
    end_subscription(state, partition, subscription, UNSUBSCRIBED)
    return Applied(Unsubscribed(), (Ended(command.queue, command.subscription),))


def end_subscription(
    state: State,
    partition: Partition,
    subscription: Subscription,
    reason: str = SUBSCRIPTION_EXPIRED,
) -> None:
    """What it held is nobody's any more."""
    left = subscription.unfinished + subscription.dead.messages
    state.count_deleted(partition.queue, reason, left)
    state.touch(partition)
    state.forget_deliveries(subscription)
    if state.level >= 3:
        partition.origins.inherit(subscription)
    partition.remove(subscription)


def open_producer(state: State, meta: Meta, command: OpenProducer) -> Applied:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(not_here(command.queue, command.partition))
    producer = partition.producers.get(command.producer)
    unnamed = state.evicts and command.opener == command.producer
    is_taken = (
        producer is not None
        and producer.epoch == command.epoch
        and displaces(command.tenant, producer.owner)
    )
    is_new_name = (producer is None or is_taken) and not unnamed
    if is_new_name and (refusal := make_room_for_producer(state, command.tenant, MAX_PRODUCERS)):
        return Applied(refusal)
    state.touch(partition)
    if is_taken:
        state.remove_producer(partition, command.producer)
        producer = None
    opened = producer is None or producer.epoch == command.epoch
    if producer is None:
        partition.epoch += 1
        producer = state.open_producer(
            partition, command.producer, partition.epoch, meta.log_time, unnamed=unnamed
        )
        producer.opener = command.opener
    elif opened:
        partition.epoch += 1
        producer.epoch, producer.opener = partition.epoch, command.opener
    if producer.opener == command.opener:
        producer.next_sequence = max(producer.next_sequence, command.min_sequence)
        producer.used = meta.log_time
        if command.tenant:
            state.set_producer_owner(partition, command.producer, command.tenant.user)
    return Applied(
        ProducerOpened(
            ProducerId(command.producer),
            producer.epoch,
            producer.next_sequence - 1,
            producer.last_offset,
            producer.opener == command.opener,
            partition.evicted.max_time(meta.log_time) if unnamed else -1,
        )
    )


def _find(
    state: State, command: Purge | PurgeDead | Redrive | Forward
) -> tuple[Partition, Subscription] | QueueNotFound | InvalidArgument:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return not_here(command.queue, command.partition)
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is None:
        return InvalidArgument(
            f"queue {command.queue} has no subscription {command.subscription!r}"
        )
    return partition, subscription


def purge(state: State, _: Meta, command: Purge) -> Applied:
    found = _find(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    partition, subscription = found
    state.touch(partition)
    gone = state.withdraw(partition, subscription, 0, partition.next_offset)
    messages = partition.discard_all(subscription, gone, PURGED)
    partition.trim()
    return Applied(Purged(messages))


def cancel(state: State, _: Meta, command: Cancel) -> Applied:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(not_here(command.queue, command.partition))
    state.touch(partition)
    waiting = partition.scheduled.waiting
    cancelled = RangeSet()
    # Who asks again, because the answer was lost, is told the same.
    for subscription in partition.subscriptions.values():
        before = subscription.discarded_ranges.get(CANCELLED, RangeSet())
        for part in command.ranges:
            for known in before.covered(*part):
                for missing in list(cancelled.missing(*known)):
                    cancelled.add(*missing)
    for part in command.ranges:
        for start, stop in list(waiting.covered(*part)):
            for subscription in partition.subscriptions.values():
                for span in state.withdraw(partition, subscription, start, stop):
                    partition.discard(subscription, span.start, span.stop, CANCELLED)
                    partition.annul(span.start, span.stop)
                    for missing in list(cancelled.missing(span.start, span.stop)):
                        cancelled.add(*missing)
    partition.trim()
    return Applied(Purged(cancelled.count_below(partition.next_offset)), partition.freed)


def set_cursor(state: State, _: Meta, command: SetCursor) -> Applied:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(not_here(command.queue, command.partition))
    state.touch(partition)
    if command.offset is None:
        partition.cursors.pop(command.cursor, None)
    elif command.cursor in partition.cursors or len(partition.cursors) < MAX_CURSORS:
        # One that was sent before another, and comes behind it, does not take the cursor back.
        place = partition.cursors.get(command.cursor, 0)
        partition.cursors[command.cursor] = max(place, command.offset)
    else:
        return Applied(InvalidArgument(f"a queue remembers at most {MAX_CURSORS} cursors"))
    return Applied(CursorSet())


def purge_dead(state: State, _: Meta, command: PurgeDead) -> Applied:
    found = _find(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    partition, subscription = found
    state.touch(partition)
    dead = subscription.dead.chosen("", (), 0)
    _discard_dead(partition, subscription, dead, PURGED_DEAD)
    return Applied(Purged(sum(span.stop - span.start for span in dead)))


def _discard_dead(
    partition: Partition, subscription: Subscription, dead: list[DeadSpan], reason: str
) -> None:
    subscription.dead.remove(dead)
    for span in dead:
        subscription.note_discarded(span.start, span.stop, reason)
        partition.record("discarded", subscription, span.start, span.stop, reason)
    partition.trim()


def forward(state: State, _: Meta, command: Forward) -> Applied:
    """Ends what is under way, then lets the next letters set out.

    What has not arrived comes back, so to repeat the command is to let the same letters set out again.
    """
    found = _find(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    partition, subscription = found
    state.touch(partition)
    dead, before = subscription.dead, subscription.dead.shipment
    away = dead.come_back()
    if before is not None and before.has_arrived_before(command.shipment):
        _discard_dead(partition, subscription, away, FORWARDED)
    chosen = dead.chosen("", command.ranges, 0) if command.ranges else []
    dead.set_out(chosen, command.shipment)
    return Applied(Forwarded(tuple(dead.away)))


def redrive(state: State, _: Meta, command: Redrive) -> Applied:
    found = _find(state, command)
    if not isinstance(found, tuple):
        return Applied(found)
    partition, subscription = found
    chosen = subscription.dead.chosen(command.reason, command.ranges, command.limit)
    # The reply names every range: more than this is asked for again.
    chosen = chosen[:MAX_ACK_RANGES]
    ranges = tuple((span.start, span.stop) for span in chosen)
    reply = Redriven(sum(stop - start for start, stop in ranges), ranges)
    if command.dry_run or not chosen:
        return Applied(reply)
    counts = [partition.not_counted(subscription, span.start, span.stop) for span in chosen]
    more = sum(count for count, _ in counts), sum(size for _, size in counts)
    full = _too_full(partition, *more)
    if full is not None:
        return Applied(full)
    state.touch(partition)
    subscription.dead.remove(chosen)
    for span in chosen:
        partition.unfinish(subscription, span.start, span.stop)
        # What lives again lives without an end.
        for start, stop in list(partition.void.covered(span.start, span.stop)):
            partition.void.remove(start, stop)
        # It gets the whole delivery limit again, but does not forget what it has been through.
        lives = Span(span.start, span.stop, span.delivery_count, 0, span.history)
        partition.revive(subscription, lives)
    return Applied(reply, subscription.available)


def _too_full(partition: Partition, more: int, more_bytes: int) -> QueueFull | None:
    """Why so many messages that are here, but do not count, cannot become ready."""
    messages, message_bytes = partition.messages + more, partition.message_bytes + more_bytes
    messages_max = partition.config.messages_share(partition.number)
    bytes_max = partition.config.bytes_share(partition.number)
    over = (messages_max and messages > messages_max) or (bytes_max and message_bytes > bytes_max)
    if over and more:
        return QueueFull(
            f"queue {partition.queue}, partition {partition.number} has no room for {more} messages "
            "that would become ready again; take fewer at a time or begin later, consume, or raise "
            "the limit"
        )
    return None
