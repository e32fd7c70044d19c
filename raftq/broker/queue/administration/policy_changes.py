"""Applies SET_POLICY, which replaces a subscription's own options in one partition.

As with a change of the queue's options, deliveries in flight keep their deadlines, and retries their times.
"""

from raftq.broker.queue.commands.set_policy import SetPolicy
from raftq.broker.queue.consuming.receive_limit import return_dead_letters
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.errors import RETRY_SOON_SECONDS, Busy
from raftq.log.machine import Applied, Meta


def set_policy(state: QueueGroupState, meta: Meta, command: SetPolicy) -> Result[None]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is not None and subscription.policy == command.policy:
        return Applied(None)
    if subscription is None or (subscription.start, subscription.policy) != (command.start, command.expected):
        text = f"subscription {command.subscription!r} of queue {command.queue} has changed meanwhile; retry"
        return Applied(Busy(text, retry_after=RETRY_SOON_SECONDS))
    state.touch(partition)
    if subscription.config.paused and subscription.expires_us:
        subscription.used = meta.log_time  # It could not have been used.
    subscription.refill(meta.log_time)  # At the old rate.
    partition.set_policy(subscription, command.policy)
    state.watch_limits(partition, subscription)
    if partition.config.is_sqs:
        return_dead_letters(partition, meta.log_time)
        state.watch_sweeps(partition)
    return Applied(None, subscription.available)
