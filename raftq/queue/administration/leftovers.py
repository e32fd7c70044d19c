"""Finds *leftovers*: messages that are removed or expired, but that a subscription still has.

A leftover is a dead letter, is in flight, or was redriven. Its body stays until it is purged or settled.
"""

from typing import Final, NamedTuple

from raftq.queue.state.partition import Partition
from raftq.queue.state.subscription import Subscription

_STEP_LOOKUPS: Final = 128
"""One step searches a subscription about this many times."""


class Leftovers(NamedTuple):
    """The ascending offsets of all leftovers from the start of a search up to `stop`."""

    offsets: list[int]
    stop: int


def next_leftovers(partition: Partition, start: int, stop: int) -> Leftovers:
    """Take one step of the search in [start, stop)."""
    # The unused "default" of a log waits for every retained message, so it would stop at each removed range.
    subscriptions = [
        subscription
        for subscription in partition.subscriptions.values()
        if subscription.used or subscription.dead.messages or partition.deleted_in_use
    ]
    offsets: list[int] = []
    for _ in range(1 + _STEP_LOOKUPS // len(partition.subscriptions)):
        if start >= partition.floor:
            start, _ = next(partition.removed.covered(start, stop), (stop, stop))
        if start >= stop:
            break
        in_use = min((_first_in_use(each, start, stop) for each in subscriptions), default=stop)
        if in_use == start:
            offsets.append(start)
        start = max(in_use, start + 1)
    return Leftovers(offsets, min(start, stop))


def _first_in_use(subscription: Subscription, start: int, stop: int) -> int:
    """Return the first offset in [start, stop) that is unfinished or a dead letter, or else `stop`."""
    first = min(subscription.finished.first_missing(max(start, subscription.start)), stop)
    if subscription.dead.messages and start < first:
        first, _ = next(subscription.dead.ranges(start, first), (first, first))
    return max(first, start)


def has_dead_letter(partition: Partition, start: int, stop: int) -> bool:
    """Whether any subscription has a dead letter in [start, stop)."""
    return any(each.dead.any_in(start, stop) for each in partition.subscriptions.values())
