"""Views of a ready queue that expire or dead-letter some messages instead of delivering them.

A receive takes its messages from the view that `source_for` gives it. That keeps it correct while the group is still
catching up on overdue timers or requeues, which takes several ticks.

Rules:
1. A message whose expiry a tick has postponed is not delivered: the receive that reaches it expires it.
   The same goes for one whose tick the leader may postpone (`expiry_slack_us`).
2. A queue ordered by timestamp delivers nothing while messages are waiting to be requeued, since they may be older.
   The same applies during a redrive, which goes by offset.
3. A subscription with `MAX_IN_FLIGHT_MESSAGES` in flight delivers no more, which bounds its state.
4. A new subscription delivers nothing until it has its whole backlog. A consumer that gets a message may rely on
   getting all that the other subscriptions settle afterwards.

Another view (`receivable`) applies the delivery limit of a queue with semantics="sqs", which is SQS's maxReceiveCount.
With `levels.BULK_EXPIRY`, overdue messages are expired a block of offsets at a time (`block_around`).
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Final

from raftq.base import levels
from raftq.base.endings import DELIVERY_LIMIT, RETENTION
from raftq.base.limits import MAX_IN_FLIGHT_MESSAGES, SECOND
from raftq.broker.queue.commands.dead_letter_commands import SetMissingTarget
from raftq.broker.queue.commands.subscription_commands import REDRIVE
from raftq.broker.queue.consuming.requeueing import dead_letter, expire
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.ordering.ready_queue import SpanSource
from raftq.broker.queue.replies import Configured, no_partition
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.dead_letters import DeadSpan
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.operation_progress import RUNNING
from raftq.broker.queue.state.partition import Partition, has_gathered_expiries
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import MessageSpan, SpanFields, merge_equal
from raftq.errors import Busy
from raftq.log.machine import Applied, Meta

DEAD_SPANS_MAX: Final = 1_000
"""Bounds the work of one receive. The next one continues."""

OFFSETS_PER_WORK: Final = 4
"""Expiring this many neighbours costs as much as one separate span (a run of adjacent messages)."""

EXPIRED_SPANS_MAX: Final = 200
"""Bounds the work of one receive. The next one continues."""
_LOOK_AHEAD: Final = 64
"""The most adjacent messages whose expiry times are read at once."""


@dataclass(slots=True)
class CheckedSource(ABC):
    """Wraps a `SpanSource` for one receive, and checks each run of messages before it is delivered."""

    source: SpanSource
    partition: Partition
    subscription: Subscription
    now: int
    effects: list[Effect]
    """The command's effects, to which expiring or dead-lettering a message adds."""
    ended: int = 0
    """How many runs it has removed. A subclass bounds this, so that a receive cannot stall the group."""

    @abstractmethod
    def head(self) -> MessageSpan | None:
        """Return the first run that may be delivered, after expiring or dead-lettering those before it."""

    def take_head(self, stop: int) -> None:
        self.source.take_head(stop)

    def take(self, count: int, taken: list[SpanFields]) -> int:
        """Take nothing, because this shortcut would bypass the check in `head`."""
        del count, taken
        return 0

    def finish_delivery(self) -> None:
        self.source.finish_delivery()


def receivable(partition: Partition, subscription: Subscription, now: int, effects: list[Effect]) -> SpanSource:
    """The messages for one receive. Taking from it may dead-letter others, which adds to `effects`.

    SQS clients receive through leases, which are deliveries of one message without a session.

    Rules:
    1. A lease that times out makes its message ready, even at the limit, so that its worker can still delete it.
       The receive that would deliver the message again dead-letters it instead.
    2. While the dead-letter queue does not exist, the limit is suspended (`Partition.missing_target`).
    3. SQS clients cannot see the dead letters that wait in their own queue. So those caused by the limit become
       ready again when the limit is suspended, or removed together with the dead-letter queue.
    """
    if partition.config.is_sqs and partition.delivery_limit(subscription):
        return _WithinLimitSource(subscription.ready_queue, partition, subscription, now, effects)
    return subscription.ready_queue


class _WithinLimitSource(CheckedSource):
    """A view of a ready queue that dead-letters the next messages if they are at the limit (rule 1 of `receivable`)."""

    __slots__ = ()

    def head(self) -> MessageSpan | None:
        subscription = self.subscription
        while (head := self.source.head()) is not None:
            if head.failures < self.partition.delivery_limit(subscription):
                return head
            if self.ended == DEAD_SPANS_MAX:  # `ended` counts the ranges that it has removed.
                break
            subscription.ready_queue.withdraw(head.start, head.stop)
            effect = dead_letter(self.partition, subscription, head, DELIVERY_LIMIT, "", self.now)
            if not self.ended:  # Every range has the same effects.
                self.effects += (effect, *subscription.available)
            self.ended += 1
        return None


def set_missing_target(state: QueueGroupState, meta: Meta, command: SetMissingTarget) -> Result[Configured]:
    """Record whether the dead-letter queue exists, which only the metadata knows (rule 2 of `receivable`)."""
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    partition.missing_target = command.name
    return_dead_letters(partition, meta.log_time)
    state.watch_sweeps(partition)
    # `available` are the effects that wake waiting receives.
    return Applied(Configured(partition.version), partition.available)


def returns_dead_letters(partition: Partition, subscription: Subscription) -> bool:
    """Whether the limit's dead letters have nowhere to go."""
    config = partition.config
    has_target = config.dead_letter_queue not in {"", partition.missing_target}
    # A `sealed` queue is being deleted.
    return config.is_sqs and not (partition.delivery_limit(subscription) or has_target or partition.sealed)


def return_dead_letters(partition: Partition, now: int) -> None:
    """Make the limit's dead letters ready, if they have nowhere to go and fit the queue's limits.

    Ticks return a large number in steps, so call `QueueGroupState.watch_sweeps` afterwards.
    """
    returning = [each for each in partition.subscriptions.values() if returns_dead_letters(partition, each)]
    if not returning:
        return
    is_limited = partition.config.max_messages or partition.config.max_bytes
    for subscription in returning:
        if len(subscription.dead) > operation_progress.STEP_SPANS and not is_limited:
            end = partition.next_offset
            subscription.start_sweep(
                operation_progress.SweepProgress(operation_progress.RETURN, now, end, DELIVERY_LIMIT)
            )
            continue
        dead = []
        messages = message_bytes = 0
        for span in subscription.dead.chosen(DELIVERY_LIMIT, ranges=(), limit=0):
            more, more_bytes = partition.backlog.not_counted(subscription, span.start, span.stop)
            messages += more
            message_bytes += more_bytes
            if not partition.has_room(messages, message_bytes):
                break  # They return all together or not at all.
            dead.append(span)
        else:
            make_ready(partition, subscription, dead, now)
    partition.trim()


def make_ready(partition: Partition, subscription: Subscription, dead: list[DeadSpan], now: int) -> None:
    """Return dead letters to the queue, with their delivery counts."""
    subscription.dead.remove(dead)
    for start, stop, _, _, count, _, history in dead:
        partition.unfinish(subscription, start, stop)
        for part, is_spared in subscription.by_sparing(MessageSpan(start, stop, count, count, history)):
            if is_spared:
                partition.revive(subscription, part)
            else:
                _revive(partition, subscription, part, now)


def _revive(partition: Partition, subscription: Subscription, span: MessageSpan, now: int) -> None:
    """Unlike a redrive, this does not save a message that is removed, or whose retention has ended."""
    start = partition.bounds.skip_trimmed(span.start, span.stop)
    if span.start < start:
        partition.discard(subscription, span.start, start, RETENTION)
    partition.discard_removed(subscription, start, span.stop)
    for part in partition.bounds.removed.missing(start, span.stop):
        # Annulled messages must not be delivered, as when their time to live has ended.
        for low, high in partition.bounds.annulled.covered(*part):
            expire(partition, subscription, span._replace(start=low, stop=high), now)
    for low, high in partition.bounds.receivable(start, span.stop):
        partition.revive(subscription, span._replace(start=low, stop=high))


def block_around(offset: int, most: int) -> tuple[int, int]:
    """Return the largest aligned block of up to `most` offsets that contains this one.

    Ticks and receives use it to catch up after an outage. Expiring messages in the order of their times cuts each one
    out of its ready queue, at the cost of several searches. After an outage their neighbours are mostly overdue too,
    and one cut removes them all. Blocks are aligned, so that each is visited once, in whatever order the ticks and
    receives reach them.
    """
    length = 1 << max(most.bit_length() - 1, 0)
    start = offset - offset % length
    return start, start + length


def expire_ranges(
    state: QueueGroupState, partition: Partition, subscription: Subscription, ranges: RangeSet, now: int
) -> tuple[int, list[Effect]]:
    """Expire the ready and delayed messages in these ranges; return the number of spans and the effects."""
    withdrawn: list[MessageSpan] = []
    for start, stop in _bridged(partition, subscription, ranges):
        withdrawn += state.withdraw(partition, subscription, start, stop)
    effects: list[Effect] = []
    spans = 0
    for span in merge_equal(withdrawn):
        for start, stop in ranges.covered(span.start, span.stop):
            effects += expire(partition, subscription, span._replace(start=start, stop=stop), now)
            spans += 1
        for start, stop in ranges.missing(span.start, span.stop):
            partition.revive(subscription, span._replace(start=start, stop=stop))
    return spans, effects[:1]  # Every span has the same effect.


def _bridged(partition: Partition, subscription: Subscription, ranges: RangeSet) -> list[tuple[int, int]]:
    """Join ranges across finished messages, so that fewer cuts remove them.

    A ready queue without keys does not track scheduled messages, so the caller can put those back at no cost.
    """
    first_unfinished = subscription.finished.first_missing
    bridged: list[tuple[int, int]] = []
    reached = -1
    for low, stop in ranges:
        start = first_unfinished(max(low, subscription.start))
        if start >= stop:
            continue
        if start <= reached:
            start, _ = bridged.pop()
        bridged.append((start, stop))
        reached = first_unfinished(stop)
        if partition.traits.keys is None:
            reached = first_unfinished(partition.timers.scheduled.waiting.first_missing(reached))
    return bridged


def source_for(
    state: QueueGroupState, partition: Partition, subscription: Subscription, now: int, effects: list[Effect]
) -> SpanSource | None:
    """The messages for one receive; None if it must wait. Taking some may expire others, and add to `effects`."""
    if subscription.is_joining:
        return None
    # This applies an SQS queue's delivery limit.
    source = receivable(partition, subscription, now, effects)
    ticked = state.shared.unfinished_tick  # The time of the last tick if it left timers due, or 0.
    is_full = subscription.in_flight_messages >= MAX_IN_FLIGHT_MESSAGES
    if is_full and state.has(levels.IN_FLIGHT_LIMIT):
        return None
    if subscription.sweeps and _awaits_redrive(partition, subscription, now):
        effects += subscription.available  # This wakes the waiting receives, to try again.
        return None
    # `requeueing` has the disconnected sessions whose deliveries are still being requeued.
    # Only a queue ordered by timestamp has `times`.
    if (ticked or state.requeueing) and partition.traits.times is not None and _awaits_requeue(state, subscription):
        effects += subscription.available
        return None
    if has_gathered_expiries(state.level, partition, now):
        ticked = now
    elif not (ticked or state.requeueing):
        return source
    expiry = partition.timers.next_expiry()
    if expiry is not None:
        expires_at, _, _ = expiry
        if expires_at <= ticked:
            return _UnexpiredSource(source, partition, subscription, now, effects, state=state, ticked=ticked)
    return source


def too_many_in_flight(state: QueueGroupState, queue: int, name: str) -> Busy | None:
    """The error for a receive that got nothing because of rule 3."""
    for partition in state.queues.get(queue, ()) if state.has(levels.IN_FLIGHT_LIMIT) else ():
        subscription = partition.subscriptions.get(name)
        if subscription and subscription.in_flight_messages >= MAX_IN_FLIGHT_MESSAGES:
            return Busy(
                f"queue {queue}, partition {partition.number} has reached the limit of "
                f"{MAX_IN_FLIGHT_MESSAGES} messages in flight; acknowledge or requeue some",
                retry_after=1,
            )
    return None


def _awaits_redrive(partition: Partition, subscription: Subscription, now: int) -> bool:
    """Whether a queue ordered by timestamp must wait for a redrive in progress (rule 2).

    The redrive of a bounded queue pauses without its caller, and must not block receives then.
    """
    is_bounded = partition.config.max_messages or partition.config.max_bytes
    return partition.traits.times is not None and any(
        (each.action, each.stage) == (REDRIVE, RUNNING)
        and each.cursor
        and not (is_bounded and now >= each.polled + SECOND)
        for each in subscription.sweeps
    )


def _awaits_requeue(state: QueueGroupState, subscription: Subscription) -> bool:
    """Whether a delivery has timed out or lost its consumer, but is not yet requeued."""
    first = subscription.in_flight.first_expiry()
    if first is None:
        return False
    if first.deadline <= state.shared.unfinished_tick:
        return True
    return any(session in state.requeueing for session in subscription.in_flight.holders())


@dataclass(slots=True, kw_only=True)
class _UnexpiredSource(CheckedSource):
    """A view of a ready queue that expires the next messages if a tick should have done so (rule 1)."""

    state: QueueGroupState
    ticked: int
    """The log time of the tick that left timers due, or that of the receive if expiries gather."""

    def head(self) -> MessageSpan | None:
        subscription = self.subscription
        while self.ended < EXPIRED_SPANS_MAX:  # `ended` counts the ranges that it has removed.
            head = self.source.head()
            if head is None:
                break
            expired = self._first_expired(head.start, head.start + 1)
            if expired is None:
                stop = min(head.stop, head.start + _LOOK_AHEAD)
                later = self._first_expired(head.start + 1, stop)
                if later is not None:
                    stop, _ = later
                return head._replace(stop=stop)
            _, expired_stop = expired
            self.state.has_expired_early = True
            if self.state.has(levels.BULK_EXPIRY):
                self._expire_with_block(head.start, min(head.stop, expired_stop))
            else:
                self._expire(head.start, min(head.stop, expired_stop))
            if self.ended >= EXPIRED_SPANS_MAX:
                self.effects += subscription.available  # So that another receive continues.
        return None

    def _expire(self, start: int, stop: int) -> None:
        for span in self.subscription.ready_queue.withdraw(start, stop):
            self.effects += expire(self.partition, self.subscription, span, self.now)
        self.ended += 1

    def _expire_with_block(self, start: int, stop: int) -> None:
        """Expire a part of the head, and the overdue messages around it."""
        block = block_around(start, 2 * EXPIRED_SPANS_MAX)
        overdue = union(
            part
            for schedule, cutoff in self.partition.timers.expiry_cutoffs(self.ticked)
            for part in schedule.due_within(*block, cutoff)
        )
        self.ended += 1 + overdue.count() // OFFSETS_PER_WORK
        overdue.include(start, stop)
        spans, effects = expire_ranges(self.state, self.partition, self.subscription, overdue, self.now)
        self.ended += spans
        # A delayed message may have blocked its key for other receives.
        self.effects += (*effects, *self.partition.freed_in(self.subscription))

    def _first_expired(self, start: int, stop: int) -> tuple[int, int] | None:
        """The first range that overlaps [start, stop) and was due to expire."""
        due = [
            (low, high)
            for schedule, cutoff in self.partition.timers.expiry_cutoffs(self.ticked)
            for time, low, high in schedule.overlapping(start, stop)
            if time <= cutoff
        ]
        return min(due, default=None)
