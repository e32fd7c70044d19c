"""Remembers which messages with a dedup id have ended unhandled, for as long as the partition knows their ids.

A message's status is lost when the log is truncated past it or its record is folded, and a dead letter's reason
when it is forwarded or purged. The sender of a duplicate could then not tell a cancelled original from an
acknowledged one. Only `find_original` reads this record, which is about the default subscription.
"""

from bisect import bisect_left
from collections.abc import Iterable

from raftq.base import levels
from raftq.base.endings import UNHANDLED
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.state.dead_letters import DeadSpan
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet


def note_discards(state: QueueGroupState, partition: Partition, start: int, stop: int) -> None:
    """Take over the records of [start, stop), before they are reduced to totals."""
    subscription = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if partition.unhandled:
        partition.unhandled.forget_below(partition.dedup.first_offset(default=partition.next_offset))
    if subscription is not None:
        for reason, discarded in subscription.discarded_ranges.items():
            if reason in UNHANDLED:
                _note(state, partition, discarded.covered(start, stop))


def note_dead(state: QueueGroupState, partition: Partition, subscription: Subscription, dead: list[DeadSpan]) -> None:
    """Take over the reasons of dead letters that are leaving the subscription."""
    if subscription.name == DEFAULT_SUBSCRIPTION:
        _note(state, partition, sorted((span.start, span.stop) for span in dead if span.reason in UNHANDLED))


def _note(state: QueueGroupState, partition: Partition, ascending: Iterable[tuple[int, int]]) -> None:
    """Add the ranges that have a remembered id. So the record is never larger than the index of ids."""
    if not partition.dedup or not state.has(levels.UNHANDLED_ORIGINALS):
        return
    ranges = list(ascending)
    if not ranges:
        return
    originals = partition.dedup.offsets_between(ranges[0][0], ranges[-1][1])
    for start, stop in ranges:
        if bisect_left(originals, start) < bisect_left(originals, stop):
            partition.unhandled = partition.unhandled or RangeSet()
            partition.unhandled.include(start, stop)
