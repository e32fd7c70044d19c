"""Finds the messages that a subscription could certainly deliver now, however deep its queue is.

The simulator's checker of progress (`delivery_progress.py`) demands that they are delivered. A message is
*free* if it is ready and, with order by key, is the next of a key that has nothing in flight or waiting for
a retry. Where the queue model is in doubt about a message, it is not free, and it blocks its key.
"""

from raftq.broker.queue.config import BY_KEY, DEFAULT_SUBSCRIPTION
from raftq.sim.checks.partition_model import PartitionModel, SubscriptionModel


def free_offsets(partition: PartitionModel, subscription: SubscriptionModel, now: int) -> list[int]:
    """Return the offsets of the free messages, ascending. Limits and pauses are not considered."""
    if subscription.unverified:  # It waits for its leader to match them, and no tick is due meanwhile.
        return []
    offsets = range(subscription.first_unsettled(), partition.next_offset)
    candidates = [each for each in offsets if not _has_ended(partition, subscription, each)]
    if partition.config.ordering == BY_KEY:
        candidates = _heads(partition, subscription, candidates)
    return [each for each in candidates if _is_ready(partition, subscription, each, now)]


def _heads(partition: PartitionModel, subscription: SubscriptionModel, offsets: list[int]) -> list[int]:
    """Return the first offset of each key that has no outstanding message."""
    first_of: dict[int, int] = {}
    blocked: set[int] = set()
    for offset in offsets:
        key = partition.keys[offset]
        first_of.setdefault(key, offset)
        if _may_be_outstanding(partition, subscription, offset):
            blocked.add(key)
    return [offset for key, offset in first_of.items() if key not in blocked]


def _has_ended(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether the message certainly holds up no other."""
    message = subscription.messages.get(offset)
    if message is not None:
        return bool(message.ended)
    return (
        offset in subscription.withheld or offset in partition.undeliverable or partition.has_certainly_expired(offset)
    )


def _may_be_outstanding(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether the message may be in flight, or waiting for a retry."""
    message = subscription.messages.get(offset)
    if message is None:
        return False
    has_backoff = bool(partition.config.backoff_us) or subscription.had_own_backoff
    return message.is_unacked or has_backoff or not partition.has_fired(message.due)


def _is_ready(partition: PartitionModel, subscription: SubscriptionModel, offset: int, now: int) -> bool:
    """Whether the message is certainly in the subscription, and due."""
    return (
        offset >= partition.trimmed
        and has_certainly_got(partition, subscription, offset)
        and partition.is_certainly_ready(offset, now)
        and not _may_be_outstanding(partition, subscription, offset)
        and not partition.may_end_unsettled(subscription, offset)
    )


def has_certainly_got(partition: PartitionModel, subscription: SubscriptionModel, offset: int) -> bool:
    """Whether the message is newer than the subscription, or the default one has yet to finish it."""
    if offset < subscription.seek_target:
        return False
    if offset >= subscription.inherited_end:
        return True
    default = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if default is None or default.inherited_end or offset in partition.redriven:
        return False
    return not (_has_ended(partition, default, offset) or partition.may_end_unsettled(default, offset))
