"""Gives a subscription messages again that it has finished, as if they were new to it.

Rules:
1. It gets those that a new subscription would get: they are stored, and neither expired, cancelled nor removed.
   What its filter has refused, or what has returned to another subscription, stays discarded. If a leader has
   matched the range against the present filter, the matches are given as `wanted`, and only they count.
2. Its dead letters come back even if the retention has passed them, as in a redrive.
3. A message leaves the total of its former outcome, so the totals still add up to the subscription's messages.
   A truncation in flight stays valid, because it covers only messages that nobody needs.
"""

from collections.abc import Iterable

from raftq.base.endings import FILTERED, FOREIGN, SETTLED_BEFORE
from raftq.broker.queue.journal import AGAIN
from raftq.broker.queue.ordering.priorities import PriorityQueue
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import MessageSpan

_Ranges = list[tuple[int, int]]


def reopenable(
    partition: Partition, subscription: Subscription, start: int, stop: int, *, wanted: RangeSet | None = None
) -> _Ranges:
    """The ascending parts of [start, stop) that `reopen` would give the subscription, also below its start."""
    bounds = partition.bounds
    stop = min(stop, partition.next_offset)
    first = min(max(start, bounds.earliest), stop)
    parts = subscription.finished_among([(first, stop)]) if first < stop else []
    if parts and first < bounds.keep_from:
        parts = _without(parts, partition.gone(first, stop))
    if wanted is None:
        parts = _without(parts, subscription.discarded_ranges.get(FILTERED))
    else:
        parts = [match for part in parts for match in wanted.covered(*part)]
    parts = _without(parts, subscription.discarded_ranges.get(FOREIGN))
    if subscription.dead.messages and start < first:
        dead = [(max(low, start), min(high, first)) for low, high in subscription.dead.ranges(start, first)]
        # Nothing would keep these bodies for the forwarder, and `removed` has forgotten these offsets.
        parts = _without(_without(dead, subscription.dead.forwarding), bounds.deleted_in_use) + parts
    return [alive for part in parts for alive in bounds.receivable(*part)]


def _without(parts: _Ranges, offsets: RangeSet | None) -> _Ranges:
    return [left for part in parts for left in offsets.missing(*part)] if offsets else parts


def lower_start(state: QueueGroupState, partition: Partition, subscription: Subscription, start: int) -> None:
    """Let the subscription begin at `start`, or as early as it can. The messages that it gains count as finished."""
    start = max(start, partition.bounds.earliest)
    if start >= subscription.start:
        return
    partition.finish_as_earlier(subscription, start, subscription.start)
    subscription.start = start
    partition.backlog.forget_laggards()
    state.watch_subscription(partition, subscription)  # Its timer names its start.


def reopen(
    state: QueueGroupState,
    partition: Partition,
    subscription: Subscription,
    start: int,
    stop: int,
    *,
    wanted: RangeSet | None = None,
) -> int:
    """Make the `reopenable` messages ready, or scheduled, and return their number.

    The caller has called `state.touch`, bounds the range, and wakes the receives.
    """
    parts = reopenable(partition, subscription, start, stop, wanted=wanted)
    if parts:
        first, _ = parts[0]
        lower_start(state, partition, subscription, first)
    for part in parts:
        _reopen_range(partition, subscription, *part)
    return count(parts)


def _reopen_range(partition: Partition, subscription: Subscription, start: int, stop: int) -> None:
    new = union(subscription.discarded_ranges.get(SETTLED_BEFORE, RangeSet()).covered(start, stop))
    subscription.spared.take(start, stop)
    settled = stop - start - _remove_dead(partition, subscription, start, stop)
    for reason, discarded in list(subscription.discarded_ranges.items()):
        for low, high in list(discarded.covered(start, stop)):
            subscription.forget_discarded(low, high, reason)
            settled -= high - low
    subscription.forget_settled(settled)
    for part in new:
        partition.record("redriven", subscription, *part, SETTLED_BEFORE)
    for part in new.missing(start, stop):
        partition.record("redriven", subscription, *part, AGAIN)
    partition.backlog.reopen(subscription, start, stop)
    _enqueue(partition, subscription, start, stop)


def _enqueue(partition: Partition, subscription: Subscription, start: int, stop: int) -> None:
    is_due = not partition.timers.scheduled.waiting.overlaps(start, stop)
    if is_due and isinstance(subscription.ready_queue, PriorityQueue):
        subscription.ready_queue.wake([(start, stop)])  # `revive` would split the range at each change of priority.
    else:
        partition.revive(subscription, MessageSpan(start, stop, 0, 0, ()))


def _remove_dead(partition: Partition, subscription: Subscription, start: int, stop: int) -> int:
    """Take the dead letters of a range out of the subscription, and return their number."""
    dead = subscription.dead
    if not dead.any_in(start, stop):
        return 0
    if dead.forwarding.take(start, stop) and not dead.forwarding:
        dead.shipment = None  # They may still arrive, like those that were forwarded before.
    letters = list(dead.chosen("", ((start, stop),), 0))
    dead.remove(letters)
    ranges = union(each[:2] for each in letters)
    for part in ranges.covered(start, partition.bounds.expired_end(stop)):
        subscription.spare(*part)
    return ranges.count()


def count(ranges: Iterable[tuple[int, int]]) -> int:
    return sum([stop - start for start, stop in ranges])
