"""Expires messages whose time to live is overdue a block of offsets at a time, with `levels.BULK_EXPIRY`.

Ticks and receives use it to catch up after an outage. Expiring messages in the order of their times cuts each one
out of its ready queue, at the cost of several searches. After an outage their neighbours are mostly overdue too,
and one cut removes them all. Blocks are aligned, so that each is visited once, in whatever order the ticks and
receives reach them.
"""

from typing import Final

from raftq.broker.queue.consuming.requeueing import expire
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.spans import MessageSpan, merge_equal

OFFSETS_PER_WORK: Final = 4
"""Expiring this many neighbours costs as much as one separate span (a run of adjacent messages)."""


def block_around(offset: int, most: int) -> tuple[int, int]:
    """Return the largest aligned block of up to `most` offsets that contains this one."""
    length = 1 << max(most.bit_length() - 1, 0)
    start = offset - offset % length
    return start, start + length


def expire_ranges(
    state: QueueGroupState, partition: Partition, subscription: Subscription, ranges: RangeSet, now: int
) -> tuple[int, list[Effect]]:
    """Expire the ready and delayed messages in these ranges; return the number of spans and the effects."""
    withdrawn: list[MessageSpan] = []
    for start, stop in _bridged(partition, subscription, ranges):
        withdrawn += state.withdraw(partition, subscription, start, stop)
    effects: list[Effect] = []
    spans = 0
    for span in merge_equal(withdrawn):
        for start, stop in ranges.covered(span.start, span.stop):
            effects += expire(partition, subscription, span._replace(start=start, stop=stop), now)
            spans += 1
        for start, stop in ranges.missing(span.start, span.stop):
            partition.revive(subscription, span._replace(start=start, stop=stop))
    return spans, effects[:1]  # Every span has the same effect.


def _bridged(partition: Partition, subscription: Subscription, ranges: RangeSet) -> list[tuple[int, int]]:
    """Join ranges across finished messages, so that fewer cuts remove them.

    A ready queue without keys does not track scheduled messages, so the caller can put those back at no cost.
    """
    first_unfinished = subscription.finished.first_missing
    bridged: list[tuple[int, int]] = []
    reached = -1
    for low, stop in ranges:
        start = first_unfinished(max(low, subscription.start))
        if start >= stop:
            continue
        if start <= reached:
            start, _ = bridged.pop()
        bridged.append((start, stop))
        reached = first_unfinished(stop)
        if partition.traits.keys is None:
            reached = first_unfinished(partition.timers.scheduled.waiting.first_missing(reached))
    return bridged
