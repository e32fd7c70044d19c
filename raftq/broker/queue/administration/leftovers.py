"""Finds leftovers: messages that were removed by key or expired by retention, but that a subscription still has.

A leftover is a dead letter, is in flight, was redriven, or has expired only for readers.
Its body stays on disk until it is purged or acknowledged, so an erasure or a deletion of its key is not complete
before then.
"""

from typing import Final, NamedTuple

from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription

_STEP_LOOKUPS: Final = 128
"""One step searches a subscription about this many times."""


class LeftoverOffsets(NamedTuple):
    """The ascending offsets of all leftovers from the start of a search up to `stop`."""

    offsets: list[int]
    stop: int


def next_leftovers(partition: Partition, start: int, stop: int) -> LeftoverOffsets:
    """Take one step of the search in [start, stop)."""
    # A subscription that never had a consumer, like a log's "default", has few ways to get leftovers.
    subscriptions = [
        subscription
        for subscription in partition.subscriptions.values()
        if subscription.used
        or subscription.dead.messages
        or subscription.spared
        or partition.bounds.deleted_in_use
        or subscription.first_unfinished(0) < partition.bounds.floor
    ]
    offsets: list[int] = []
    for _ in range(1 + _STEP_LOOKUPS // (len(partition.subscriptions) or 1)):
        if start >= partition.bounds.floor:
            start, _ = next(partition.bounds.removed.covered(start, stop), (stop, stop))
        if start >= stop:
            break
        candidates = [_next_candidate(partition, each, start, stop) for each in subscriptions]
        candidate = min(candidates, default=stop)
        if candidate == start:
            offsets.append(start)
        start = max(candidate, start + 1)
    return LeftoverOffsets(offsets, min(start, stop))


def _next_candidate(partition: Partition, subscription: Subscription, start: int, stop: int) -> int:
    """Return `start` if the subscription has that message, or else an offset up to which it has no leftover."""
    first = subscription.finished.first_missing(max(start, subscription.start))
    if start >= partition.bounds.floor:
        # In its backlog, it has finished only the removed messages. Visiting each of those would take seconds.
        first = max(first, partition.bounds.removed.equal_until(subscription.finished, start))
    first = min(first, stop)
    if subscription.dead.messages and start < first:
        first, _ = next(subscription.dead.ranges(start, first), (first, first))
    return max(first, start)


def is_spared(partition: Partition, offset: int) -> bool:
    """Whether any subscription would deliver the leftover: it was redriven, or has expired only for readers."""
    is_aged = partition.bounds.trimmed <= offset < partition.bounds.floor
    return any(
        each.spared.overlaps(offset, offset + 1) or (is_aged and each.first_unfinished(offset) == offset)
        for each in partition.subscriptions.values()
    )


def may_die(partition: Partition, offset: int) -> bool:
    """Whether the leftover could become a dead letter, because it had left the log before its key was deleted."""
    is_unfinished = any(each.first_unfinished(offset) == offset for each in partition.subscriptions.values())
    return is_unfinished and not partition.bounds.deleted_in_use.overlaps(offset, offset + 1)


def has_dead_letter(partition: Partition, start: int, stop: int) -> bool:
    """Whether any subscription has a dead letter in [start, stop)."""
    return any(each.dead.any_in(start, stop) for each in partition.subscriptions.values())


def has_dead_letter_of_deleted_key(partition: Partition) -> bool:
    """Whether `delete_key` has removed a message that is still a dead letter."""
    end = partition.bounds.deleted_in_use.end
    for subscription in partition.subscriptions.values():
        start = 0
        while subscription.dead.messages and start < end:
            dead_start, dead_stop = next(subscription.dead.ranges(start, end), (end, end))
            start, _ = next(partition.bounds.deleted_in_use.covered(dead_start, end), (end, end))
            if start < min(dead_stop, end):
                return True
    return False
