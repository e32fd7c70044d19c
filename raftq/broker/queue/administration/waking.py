"""Applies WAKE, which makes chosen scheduled messages or retries ready now, so that a job runs early.

A message keeps its offset, failures, priority, expiry and position within its key. A retry belongs to one
subscription. A schedule belongs to the partition, so a scheduled message wakes in every subscription.
"""

from typing import Final

from raftq.broker.queue.administration.tick import make_ready, requeue_retries
from raftq.broker.queue.commands.wake import Wake
from raftq.broker.queue.config import BY_TIME
from raftq.broker.queue.effects import Result
from raftq.broker.queue.journal import WAITING
from raftq.broker.queue.replies import Woken, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import union
from raftq.errors import InvalidArgument
from raftq.log.machine import Applied, Meta

_END_OF_TIME: Final = 1 << 64


def refusal_for(partition: Partition, subscription: str) -> InvalidArgument | None:
    """The error if no message of this subscription can be woken."""
    if partition.config.is_sqs:
        return InvalidArgument("a queue with SQS semantics cannot run a job early; wait for it, or enqueue it again")
    if partition.config.ordering == BY_TIME:
        return InvalidArgument("a queue with timestamp order cannot run a job early; wait for it, or enqueue it again")
    if subscription not in partition.subscriptions:
        return InvalidArgument(f"the queue has no subscription {subscription!r}")
    return None


def wake(state: QueueGroupState, _: Meta, command: Wake) -> Result[Woken]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    if (refusal := refusal_for(partition, command.subscription)) is not None:
        return Applied(refusal)
    state.touch(partition)  # Precedes every change, for snapshots in progress.
    subscription = partition.subscriptions[command.subscription]
    if command.delivery_count:  # 0 means scheduled messages, which were never delivered.
        ranges = _wake_retries(state, partition, subscription, command)
        # `available` is the effect that wakes waiting receives.
        return Applied(Woken(tuple(ranges)), subscription.available)
    ranges = _take_scheduled(partition, subscription, command)
    if not ranges:
        return Applied(Woken(()))
    effects = make_ready(state, partition, ranges)
    _record_scheduled(partition, ranges)
    state.apply_cost += command.messages * len(partition.subscriptions)
    return Applied(Woken(tuple(ranges)), tuple(effects))


def _wake_retries(
    state: QueueGroupState, partition: Partition, subscription: Subscription, command: Wake
) -> list[tuple[int, int]]:
    """Requeue the command's retries, and return their ranges."""
    ranges = [
        (max(start, span.start), min(stop, span.stop))
        for start, stop in union(command.ranges)
        for _, span in subscription.delayed.overlapping(start, stop)
        if span.delivery_count == command.delivery_count
    ]
    spans = [span for part in union(ranges) for span in subscription.delayed.withdraw(*part)]
    if spans:
        requeue_retries(state, partition, subscription, spans)
    for start, stop in ranges:
        partition.record(WAITING, subscription, start, stop, attempt=(0, 0, command.delivery_count))
    state.apply_cost += partition.traits.requeue_work(spans)
    return ranges


def _take_scheduled(partition: Partition, subscription: Subscription, command: Wake) -> list[tuple[int, int]]:
    """Remove from the schedule those of the command's messages that the subscription waits for."""
    schedule = partition.timers.scheduled
    taken = []
    for start, stop in union(command.ranges):
        first = min(max(start, subscription.start), stop)
        for low, high in subscription.finished.missing(first, stop):
            if schedule.waiting.overlaps(low, high):
                taken += schedule.pop_within(low, high, _END_OF_TIME)
    return taken


def _record_scheduled(partition: Partition, ranges: list[tuple[int, int]]) -> None:
    """Tell the journal that the woken messages are due now."""
    if partition.journal is None:  # Only a replay for inspection keeps one.
        return
    for subscription in partition.subscriptions.values():
        for start, stop in ranges:
            first = min(max(start, subscription.start), stop)
            for low, high in subscription.finished.missing(first, stop):
                partition.record(WAITING, subscription, low, high)
