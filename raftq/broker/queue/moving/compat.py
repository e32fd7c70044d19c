"""Compatibility: encodes a partition for backup tools and clusters below feature level 5 or 9.

`for_level` gives the state that a group below feature level 9 would have, with the rules of such a group.

From feature level 5, a group replaces the records of old finished messages by totals, which is called folding
(`administration.folding`). Older releases cannot load such a state, so this module "unfolds" it. A group folds by
itself, so without this their copies would begin to fail some time after an upgrade.

The copy delivers the same messages, and has the same counts. Its folded messages read as settled, whatever
their outcome was, and their status is unknown.
"""

from copy import copy
from typing import Any, Final

from raftq.base import levels
from raftq.base.limits import MAX_PRIORITIES
from raftq.broker.queue.ordering.traits import MessageTraits
from raftq.broker.queue.state import empties
from raftq.broker.queue.state.export import DetachedPartition
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import SETTLED, Subscription

_NO_PRIORITY: Final = MAX_PRIORITIES
"""A ready queue finds a priority's backlog by searching the column. With a real priority, even 0, a folded
message between two waiting ones would be delivered again."""


class _UnfoldedTraits(MessageTraits):
    """Encodes a partition's keys, priorities and timestamps with a value for every message, even a folded one."""

    __slots__ = ()

    def __init__(self, folded: MessageTraits) -> None:
        self.keys, self.levels, self.times = folded.keys, folded.levels, folded.times

    def encoded(self) -> list[Any]:
        return [
            None if column is None else column.encoded_unfolded(filler)
            for column, filler in ((self.keys, 0), (self.levels, _NO_PRIORITY), (self.times, 0))
        ]


def for_level(export: DetachedPartition, level: int) -> DetachedPartition:
    """A view without the state of feature level 9, if `level` is lower. As with `unfolded`, encode it at once."""
    partition = export.partition
    if levels.SPARED_REDRIVES.at(level) or not partition.needs_level_9:
        return export
    view = copy(partition)
    # Otherwise a redriven message would expire again at its first requeue.
    view.bounds = partition.bounds.below_level_9(partition.annulled_everywhere(0, partition.next_offset))
    view.subscriptions = {name: copy(each) for name, each in partition.subscriptions.items()}
    for subscription in view.subscriptions.values():
        subscription.spared = empties.RANGES
    return export._replace(partition=view)


def can_unfold(partition: Partition) -> bool:
    """Whether it is folded, and needs feature level 5 or higher for nothing else.

    Below that feature level, a copy has no versions of keys, and must have every message that a log retains.
    """
    return (
        partition.bounds.is_folded
        and not partition.is_opted_in
        and not partition.has_filtered
        and not partition.config.index_keys
        and all(partition.is_gone(start, stop) for start, stop in partition.bounds.lost)
    )


def added_bytes(partition: Partition) -> int:
    """Return how much unfolding adds to the partition's encoded state."""
    traits = partition.traits
    columns = (traits.keys, traits.levels, traits.times)
    return sum(column.folded_bytes for column in columns if column is not None)


def unfolded(partition: Partition) -> Partition:
    """A view that shares the partition's structures. It serves only to be encoded, before they change."""
    view = copy(partition)
    view.bounds = partition.bounds.unfolded()
    view.origins = copy(partition.origins)
    view.origins.folded_below = 0
    # Without this, the copy would report a folded message as acknowledged, even a cancelled one.
    folded_ends = (stop for each in partition.subscriptions.values() for _, stop in each.folded)
    view.origins.since = max(partition.origins.since, max(folded_ends, default=0))
    view.traits = _UnfoldedTraits(partition.traits)
    view.subscriptions = {name: _unfolded_subscription(each) for name, each in partition.subscriptions.items()}
    return view


def _unfolded_subscription(subscription: Subscription) -> Subscription:
    if not subscription.folded:
        return subscription
    view = copy(subscription)
    view.folded = empties.RANGES
    # Folding has added these messages to the totals, and the copy's truncation will add them again
    # as settled. The total may be negative until then.
    settled = subscription.released.get(SETTLED, 0) - subscription.folded.count()
    view.released = subscription.released | {SETTLED: settled}
    return view
