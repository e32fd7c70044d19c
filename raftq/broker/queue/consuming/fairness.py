"""Converts a partition's ready queues to and from `FairQueue`s when its configuration changes.

A fair queue serves its keys round-robin. The conversion keeps the backlog, and also applies new delivery limits.

Rules:
1. Fairness and limits per key need `FairQueue`s. A standard SQS queue gets them with its first key.
2. A backlog in arrival order is adopted as it is, as one key. One ordered by key is indexed over several ticks.
3. When `FairQueue`s are no longer needed, they serve in offset order until little is left to convert back,
   because that takes a single command, which a long backlog would stall.
"""

from itertools import chain

from raftq.base import levels
from raftq.broker.queue.config import BY_KEY
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.ordering.fair import FairQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.ordering.traits import MessageColumn
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.chunks import run
from raftq.broker.queue.structures.ranges import RangeSet

CONVERTED_BACK = 1_000
"""The most unfinished messages of all subscriptions that are converted at once."""


def apply_limits(state: QueueGroupState, partition: Partition, now: int, *, was_paused: bool) -> tuple[Effect, ...]:
    """Bring ready queues, limits and timers up to date with a changed configuration."""
    for subscription in partition.subscriptions.values():
        subscription.refill(now)  # At the old rates.
    adapt(partition)
    for subscription in partition.subscriptions.values():
        # `used` also says that a receive has asked for a log's "default".
        if was_paused and (subscription.expires_us or not state.has(levels.SPARED_BACKLOGS)):
            subscription.used = now  # It could not have been used.
        state.watch_limits(partition, subscription)  # The `watch_` methods set timers.
        state.watch_unsorted(partition, subscription)
    return partition.available  # The effects that wake waiting receives.


def adapt(partition: Partition) -> None:
    """Give a partition the ready queues and limits of its configuration, without scheduling any timer."""
    if partition.config.needs_keys and not partition.is_fair:  # It is fair, or has limits per key.
        make_fair(partition, partition.next_offset)
    revert_if_unused(partition)
    for subscription in partition.subscriptions.values():
        subscription.limit(partition.limits_for(subscription))


def make_fair(partition: Partition, first_keyed: int) -> None:
    """Convert the ready queues to `FairQueue`s. A queue in arrival order records keys from `first_keyed` on."""
    partition.set_fair(is_fair=True)
    if partition.traits.keys is None:
        partition.traits.keys = MessageColumn("Q", first_keyed)
    for subscription in partition.subscriptions.values():
        old = subscription.ready_queue
        new = partition.new_ready_queue(subscription)
        assert isinstance(new, FairQueue), "the partition is fair"
        subscription.ready_queue = new
        if isinstance(old, PerKeyQueue):
            _adopt_ordered(partition, subscription, old, new)
            continue
        assert isinstance(old, FifoQueue), "other orders cannot be fair"
        new.ready.waiting = old.waiting  # Requeued messages. Those in `new` were never delivered.
        for span in old.new(old.first, old.last):
            new.ready.add(span)
        retrying = subscription.delayed.messages
        outstanding = subscription.in_flight_messages + retrying
        new.adopt_unkeyed(outstanding=outstanding, retrying=retrying)


def _adopt_ordered(partition: Partition, subscription: Subscription, old: PerKeyQueue, new: FairQueue) -> None:
    """Move a backlog that is ordered by key. Messages in flight or retrying still block their keys."""
    new.unindexed = partition.bounds.needed_from  # Ticks index the backlog from here (rule 2).
    scheduled = partition.timers.scheduled.waiting
    # From feature level 8, no window limits how many messages are scanned into per-key FIFOs.
    if partition.traits.scan_budget is not None:
        # Millions may have been scanned, so only those with a delivery history move one by one.
        spans = sorted(old.with_past())
        first = partition.bounds.skip_unneeded(subscription.start)
        _adopt_as_new(new, subscription, scheduled, first, partition.next_offset)
        for span in chain(spans, subscription.outstanding()):
            new.ready.new.take(span.start, span.stop)
            new.postponed.take(span.start, span.stop)
    else:
        if partition.has_filtered:
            # Filters leave a range for almost every message, which is too many to move one by one.
            _adopt_as_new(new, subscription, scheduled, old.first, old.last)
            old.last = old.first
        spans = sorted(old.spans())
    for span in spans:
        for part in scheduled.covered(span.start, span.stop):
            new.postpone(*part)
        for start, stop in scheduled.missing(span.start, span.stop):
            new.revive(span._replace(start=start, stop=stop))
    run(new.count_all(subscription.outstanding()))
    run(new.count_retries(subscription.delayed.ranges(0, partition.next_offset)))


def _adopt_as_new(new: FairQueue, subscription: Subscription, scheduled: RangeSet, start: int, stop: int) -> None:
    """Give an empty queue the unfinished messages of a range, as if none had been delivered."""
    if start >= stop:
        return
    unfinished = subscription.finished.missing_edges(start, stop)
    due = _shared_edges(unfinished, scheduled.missing_edges(start, stop))
    # Where a due range begins or ends together with an unfinished one, no postponed range does.
    postponed = sorted(set(unfinished).symmetric_difference(due)) if due else unfinished
    for target, edges in (new.ready.new, due), (new.postponed, postponed):
        if edges:
            target.append(edges, sum(edges[1::2]) - sum(edges[::2]))


def _shared_edges(some: list[int], others: list[int]) -> list[int]:
    """The intersection of two sets of ranges, each given as alternating starts and stops."""
    starts = sorted(some[::2] + others[::2])
    stops = sorted(some[1::2] + others[1::2])
    # Two ranges overlap exactly where a start comes before the previous stop.
    overlaps = zip(starts[1:], stops, strict=False)
    return [edge for start, stop in overlaps if start < stop for edge in (start, stop)]


def revert_if_unused(partition: Partition) -> None:
    """Convert `FairQueue`s back, if rule 3 allows it."""
    config = partition.config
    subscriptions = partition.subscriptions.values()
    if not partition.is_fair or config.needs_keys or config.is_sqs_standard:
        return
    # The backlog of a queue that gets SQS semantics is small: the metadata leader has checked it.
    if not config.is_sqs and sum([each.unfinished for each in subscriptions]) > CONVERTED_BACK:
        return
    partition.set_fair(is_fair=False)
    if config.ordering != BY_KEY:
        partition.traits.keys = None
    for subscription in subscriptions:
        old = subscription.ready_queue
        new = partition.new_ready_queue(subscription)
        assert isinstance(old, FairQueue), "the partition was fair"
        subscription.ready_queue = new
        if isinstance(new, PerKeyQueue):
            run(new.begin_at(partition.next_offset, subscription.outstanding()))
        for part in old.postponed:
            new.postpone(*part)
        for span in old.ready.withdraw(0, partition.next_offset):
            new.revive(span)
