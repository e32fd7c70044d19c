"""Finds the subscription whose backlog fills a partition, so that a `QueueFull` error or a report can name it.

Only a leader's refusals and reports use it. No reply that a session stores may, because its wording is not frozen.
"""

from functools import partial
from typing import Final

from raftq.base.text.quantities import counted
from raftq.broker.queue.config import REJECT
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription

_SIZES_SAMPLED: Final = 8


def largest_backlog(partition: Partition, *, in_bytes: bool) -> Subscription | None:
    """Return the subscription with the most unsettled messages or bytes, if there are several."""
    if len(partition.subscriptions) < 2:
        return None
    behind = [each for each in partition.subscriptions.values() if each.unfinished]
    if in_bytes and len(behind) > 1:
        return max(behind, key=partial(_estimated_bytes, partition))
    return max(behind, key=lambda each: each.unfinished, default=None)


def cause_of_refusal(partition: Partition, *, in_bytes: bool) -> str:
    """Return a clause for `QueueFull` that names the subscription to blame, or else nothing."""
    if partition.config.overflow == REJECT:
        if (largest := largest_backlog(partition, in_bytes=in_bytes)) is not None:
            messages = counted(largest.unfinished, "message")
            return f": subscription {largest.name!r} has the largest backlog, of {messages}"
    elif len(partition.subscriptions) > 1:
        largest = max(partition.subscriptions.values(), key=_unevictable)
        if count := _unevictable(largest):
            return f": subscription {largest.name!r} has {count} in flight or delayed"
    return ""


def _unevictable(subscription: Subscription) -> int:
    return subscription.in_flight_messages + subscription.delayed_messages


def _estimated_bytes(partition: Partition, subscription: Subscription) -> int:
    """Estimate a backlog's size from a few samples, because a filtered one can have as many ranges as messages."""
    first = subscription.finished.first_missing(partition.bounds.needed_from)
    end = partition.next_offset
    step = max(end - first, 0) // _SIZES_SAMPLED + 1
    offsets = map(subscription.finished.first_missing, range(first, end, step))
    sizes = [partition.sizes.between(offset, offset + 1) for offset in offsets if offset < end]
    return subscription.unfinished * sum(sizes) // max(len(sizes), 1)
