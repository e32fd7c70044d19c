"""Checks the reply to a WAKE, which makes delayed messages due at once, and applies it to the queue model.

The model's other rules then apply unchanged: a woken message must be delivered, in the order of its key, and
no other message may be delivered early.
"""

from raftq.broker.queue.commands.wake import Wake
from raftq.broker.queue.config import BY_TIME
from raftq.broker.queue.replies import Woken
from raftq.sim.checks.partition_model import PartitionModel, SubscriptionModel
from raftq.sim.checks.replication import ViolationError


def apply_wake(partition: PartitionModel, command: Wake, reply: Woken) -> None:
    """Check that just the right messages were woken, and make them due. Raises: ViolationError."""
    if partition.config.is_sqs or partition.config.ordering == BY_TIME:
        raise ViolationError(f"{command} was not refused")
    chosen = {offset for part in command.ranges for offset in range(*part)}
    woken = {offset for part in reply.ranges for offset in range(*part)}
    subscription = partition.subscriptions[command.subscription]
    for offset in sorted(chosen | woken):
        message = subscription.messages.get(offset)
        has_count = (message.count if message else 0) == command.delivery_count
        if offset not in woken:
            if has_count and _is_certainly_delayed(partition, subscription, offset):
                raise ViolationError(f"{command} has left offset {offset} delayed")
            continue
        # The model forgets a retry when a seek begins, and the state machine only when the seek gets to it.
        may_differ = offset in partition.redriven or (
            subscription.seek_revision and offset < subscription.inherited_end
        )
        if offset not in chosen or not (has_count or may_differ):
            raise ViolationError(f"{command} has woken offset {offset}, which it does not name")
        if message is not None and command.delivery_count:
            message.due = 0
        else:
            _end_schedule(partition, offset)


def _end_schedule(partition: PartitionModel, offset: int) -> None:
    due = partition.dues.get(offset, 0)
    partition.dues[offset] = 0
    for subscription in partition.subscriptions.values():
        message = subscription.messages.get(offset)
        if message is not None and message.due == due:  # It was redriven before it was due.
            message.due = 0


def _is_certainly_delayed(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    may_be_gone = (
        offset < max(subscription.start, partition.trimmed)
        or offset in partition.expiries
        or offset in partition.redriven
        or partition.was_purged
        or subscription.may_be_deleted
        or partition.may_end_unsettled(subscription, offset)
    )
    if may_be_gone or offset < subscription.inherited_end:
        return False
    message = subscription.messages.get(offset)
    if message is None:
        return partition.is_scheduled(offset)
    return not (message.is_unacked or message.ended) and message.due > partition.ticked
