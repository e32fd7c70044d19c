"""Applies ORDER_SEEK and SEEK, which move a subscription of a log back or forth. Decision 0077 has the reasons.

Rules:
1. Partition 0 records a seek with the targets of all partitions before any moves, and takes no other until all have
   begun. So concurrent seeks have one order, and a leader can finish one whose coordinator has failed.
2. A partition takes each revision once, so a repeated command moves nothing twice.
3. SEEK starts a sweep, and the subscription delivers nothing until that ends, or a key's later messages would
   overtake its earlier ones. The sweep discards the waiting messages below the target. From the target on it reopens
   the finished ones (`reopening`), and renews those that have failed.
4. An unfinished message from the target on stays unfinished throughout, so retention cannot take it meanwhile.
5. Deliveries in flight go on (`consuming.overtaken`).
6. A subscription with a filter ends up with only what its present filter matches (`matching`). A dead letter that it
   does not match stays one.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from raftq.base.endings import FILTERED, SOUGHT_PAST
from raftq.broker.queue.administration import matching, reopening
from raftq.broker.queue.commands.seek import OrderSeek, Seek
from raftq.broker.queue.effects import Result
from raftq.broker.queue.journal import WAITING
from raftq.broker.queue.ordering.by_time import TimestampQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.priorities import PriorityQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.replies import Sought, no_partition
from raftq.broker.queue.state import sweeps
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.seeks import REMEMBERED_REQUESTS, SeekCounts, SeekOrder, SeekPosition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import BOUNDS, MessageSpan
from raftq.errors import RETRY_SOON_SECONDS, Busy, RaftqError
from raftq.log.machine import Applied, Meta

_OTHERS_PER_SPAN: Final = 4
"""Ranges of other subscriptions are only read, so a step takes more of them."""
_MESSAGES_PER_SPAN: Final = 4
"""Sorting this many messages by time or fair key costs as much as one range."""
_PRIORITIES_PER_SPAN: Final = 16
"""The same for counting their priorities. A scheduled message among them makes a step that much slower."""


def order_seek(state: QueueGroupState, _: Meta, command: OrderSeek) -> Result[Sought]:
    found = _find(state, command)
    if isinstance(found, RaftqError):
        return Applied(found)
    partition, subscription = found
    last = subscription.seek_order
    if not command.targets:
        if last is not None and last.revision == command.revision:
            state.touch(partition)
            subscription.seek_order = last._replace(is_open=False)
        return Applied(Sought())
    earlier: tuple[int, ...] = ()
    if last is not None:
        earlier = (*last.earlier_requests, last.request)
        # A retry may have been measured anew, so its coordinator must read the recorded targets.
        if last.is_open or command.revision <= last.revision or command.request in earlier:
            return Applied(_changed(command))
    if subscription.start != command.expected_start:
        return Applied(_changed(command))
    state.touch(partition)
    order = SeekOrder(command.revision, command.request, command.targets, SeekCounts(*command.counts))
    subscription.seek_order = order._replace(earlier_requests=earlier[-REMEMBERED_REQUESTS:])
    return Applied(Sought())


def seek(state: QueueGroupState, meta: Meta, command: Seek) -> Result[Sought]:
    found = _find(state, command)
    if isinstance(found, RaftqError):
        return Applied(found)
    partition, subscription = found
    if subscription.seek is not None and subscription.seek.revision >= command.revision:
        return Applied(Sought())
    is_changing = subscription.is_joining or subscription.is_running(sweeps.REMOVE)
    if is_changing or subscription.start != command.expected_start:
        return Applied(_changed(command))
    state.touch(partition)
    end = partition.next_offset
    target = min(command.target, end)
    subscription.seek = SeekPosition(command.revision, target, state.shared.next_delivery)
    subscription.watch_overtaken()
    subscription.marks = subscription.marks.after_seek(target)
    reopening.lower_start(state, partition, subscription, target)
    matching.begin(partition, subscription, target, command.matches)
    first = first_affected(partition, subscription, target)
    ready_queue = subscription.ready_queue
    if isinstance(ready_queue, PerKeyQueue):
        ready_queue.rewind(max(first, subscription.start), end, subscription.outstanding_ranges())
    elif isinstance(ready_queue, TimestampQueue):
        ready_queue.delivered_time = 0
    subscription.start_sweep(sweeps.SweepProgress(sweeps.SEEK, meta.log_time, end, cursor=first))
    state.watch_sweeps(partition)
    return Applied(Sought())


def _find(state: QueueGroupState, command: OrderSeek | Seek) -> tuple[Partition, Subscription] | RaftqError:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return no_partition(command.queue, command.partition)
    subscription = partition.subscriptions.get(command.subscription)
    return _changed(command) if subscription is None else (partition, subscription)


def _changed(command: OrderSeek | Seek) -> Busy:
    text = f"subscription {command.subscription!r} of queue {command.queue} is changing; retry"
    return Busy(text, retry_after=RETRY_SOON_SECONDS)


def first_affected(partition: Partition, subscription: Subscription, target: int) -> int:
    """The lowest offset that a seek to `target` may change."""
    return min(subscription.first_unfinished(0), partition.bounds.skip_unneeded(target))


def step_end(partition: Partition, subscription: Subscription, start: int, stop: int, most: int) -> int:
    """Return `own_step_end`, or less: the backlog's totals depend on the other subscriptions' ranges too."""
    stop = own_step_end(partition, subscription, start, stop, most)
    share = _OTHERS_PER_SPAN * most // len(partition.subscriptions) or 1
    for other in partition.subscriptions.values():
        stop, _ = next(islice(other.finished.covered(start, stop), share, None), (stop, stop))
    return stop


def own_step_end(partition: Partition, subscription: Subscription, start: int, stop: int, most: int) -> int:
    """Return an end, at most `stop`, up to which there are about `most` ranges of each kind from `start`."""
    stop = subscription.dead.reach(start, stop, most)
    stop = subscription.delayed.reach(start, stop, most)
    own = (subscription.finished, *subscription.discarded_ranges.values())
    for ranges in (*own, partition.timers.scheduled.waiting, *partition.bounds.undeliverable):
        stop, _ = next(islice(ranges.covered(start, stop), most, None), (stop, stop))
    return stop


def step(
    state: QueueGroupState, partition: Partition, subscription: Subscription, progress: sweeps.SweepProgress, most: int
) -> None:
    """Take one step of the sweep (rule 3). The caller has called `state.touch`."""
    assert subscription.seek is not None, "a seek has started the sweep"
    target = subscription.seek.target
    start = min(subscription.first_unfinished(progress.cursor), target)
    is_skipping = start < target
    end = target
    if not is_skipping:
        start = min(partition.first_needed(max(progress.cursor, target)), progress.stop)
        end = matching.step_end(subscription, start, progress.stop, most)
        start = min(start, end)
    stop = step_end(partition, subscription, start, end, most)
    ready_queue = subscription.ready_queue
    if type(ready_queue) is FifoQueue:
        stop = ready_queue.waiting.reach(start, stop, most)
    elif isinstance(ready_queue, PriorityQueue):
        stop = min(stop, start + _PRIORITIES_PER_SPAN * most)
    elif not isinstance(ready_queue, PerKeyQueue):  # That one scans its messages only when they are wanted.
        stop = min(stop, start + _MESSAGES_PER_SPAN * most)
    progress.cursor = stop
    if is_skipping:
        partition.discard_all(subscription, state.withdraw(partition, subscription, start, stop), SOUGHT_PAST)
        return
    if start < stop:
        repeat_part(state, partition, subscription, start, stop)
    matching.end_step(partition, subscription, stop)


def repeat_part(
    state: QueueGroupState, partition: Partition, subscription: Subscription, start: int, stop: int
) -> None:
    """Make the messages of a range new to the subscription, except those in flight."""
    wanted = None
    if subscription.matching is not None:
        wanted = subscription.matching.wanted
        _drop_unwanted(state, partition, subscription, start, stop)
    tried = map(BOUNDS, subscription.ready_queue.tried(start, stop))
    failed = union([*subscription.delayed.ranges(start, stop), *tried])
    for part in failed.covered(start, stop):
        for span in state.withdraw(partition, subscription, *part):
            partition.revive(subscription, MessageSpan(span.start, span.stop, 0, 0, ()))
            partition.record(WAITING, subscription, span.start, span.stop)
    reopening.reopen(state, partition, subscription, start, stop, wanted=wanted)


def _drop_unwanted(
    state: QueueGroupState, partition: Partition, subscription: Subscription, start: int, stop: int
) -> None:
    """Discard the unfinished messages that only a former filter has matched, or mark those in flight (rule 6)."""
    found = subscription.matching
    assert found is not None, "the subscription has a filter"
    assert subscription.seek is not None, "a seek has started the sweep"
    for part in unwanted_among(partition, subscription, start, stop, (found.wanted, found.foreign)):
        partition.discard_all(subscription, state.withdraw(partition, subscription, *part), FILTERED)
        if in_flight := tuple(subscription.finished.missing(*part)):
            subscription.seek = subscription.seek._replace(unwanted=subscription.seek.unwanted + in_flight)


def unwanted_among(
    partition: Partition, subscription: Subscription, start: int, stop: int, matches: Iterable[RangeSet]
) -> list[tuple[int, int]]:
    """The unfinished messages in a range that are in none of `matches`, except those that no leader reads."""
    first = min(max(start, partition.bounds.earliest, subscription.start), stop)
    parts = list(subscription.finished.missing(first, stop))
    for offsets in matches:
        parts = [part for each in parts for part in offsets.missing(*each)]
    return [part for each in parts for part in partition.bounds.receivable(*each)]
