"""Applies the delivery limit of a queue with semantics="sqs", which is SQS's maxReceiveCount.

SQS clients receive through leases, which are deliveries of one message without a session.

Rules:
1. A lease that times out makes its message ready, even at the limit, so that its worker can still delete it.
   The receive that would deliver the message again dead-letters it instead.
2. While the dead-letter queue does not exist, the limit is suspended (`Partition.missing_target`).
3. SQS clients cannot see the dead letters that wait in their own queue. So those caused by the limit become
   ready again when the limit is suspended, or removed together with the dead-letter queue.
"""

from typing import Final

from raftq.base.endings import DELIVERY_LIMIT, RETENTION
from raftq.broker.queue.commands.forward import SetMissingTarget
from raftq.broker.queue.consuming.checked_source import CheckedSource
from raftq.broker.queue.consuming.requeueing import dead_letter, expire
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.ordering.ready_queue import SpanSource
from raftq.broker.queue.replies import Configured, no_partition
from raftq.broker.queue.state import sweeps
from raftq.broker.queue.state.dead_letters import DeadSpan
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.spans import MessageSpan
from raftq.log.machine import Applied, Meta

DEAD_SPANS_MAX: Final = 1_000
"""Bounds the work of one receive. The next one continues."""


def receivable(partition: Partition, subscription: Subscription, now: int, effects: list[Effect]) -> SpanSource:
    """The messages for one receive. Taking from it may dead-letter others, which adds to `effects`."""
    if partition.config.is_sqs and partition.delivery_limit(subscription):
        return _WithinLimitSource(subscription.ready_queue, partition, subscription, now, effects)
    return subscription.ready_queue


class _WithinLimitSource(CheckedSource):
    """A view of a ready queue that dead-letters the next messages if they are at the limit (rule 1)."""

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
    """Record whether the dead-letter queue exists, which only the metadata knows (rule 2)."""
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
        if len(subscription.dead) > sweeps.STEP_SPANS and not is_limited:
            end = partition.next_offset
            subscription.start_sweep(sweeps.SweepProgress(sweeps.RETURN, now, end, DELIVERY_LIMIT))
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
