"""Applies ORDER_SEEK and SEEK, which move a subscription of a log back or forth. Decision 0077 has the reasons.

To *reopen* finished messages is to give them to a subscription again, as if they were new to it. REDELIVER does that
too. `SeekCounter` counts what a seek would do, a bounded part at a time, and changes nothing.

Rules:
1. Partition 0 records a seek with the targets of all partitions before any moves, and takes no other until all have
   begun. So concurrent seeks have one order, and a leader can finish one whose coordinator has failed.
2. A partition takes each revision once, so a repeated command moves nothing twice.
3. SEEK starts a sweep, and the subscription delivers nothing until that ends, or a key's later messages would
   overtake its earlier ones. The sweep discards the waiting messages below the target. From the target on it reopens
   the finished ones, and renews those that have failed.
4. An unfinished message from the target on stays unfinished throughout, so retention cannot take it meanwhile.
5. Deliveries in flight go on (`consuming.requeueing`).
6. A subscription with a filter ends up with only what its present filter matches (`matching`). A dead letter that it
   does not match stays one.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from raftq.base.endings import FILTERED, FOREIGN, SETTLED_BEFORE, SOUGHT_PAST
from raftq.broker.queue.administration import matching
from raftq.broker.queue.commands.subscription_commands import OrderSeek, Seek
from raftq.broker.queue.consuming.requeueing import coming_again
from raftq.broker.queue.effects import AGAIN, WAITING, Result
from raftq.broker.queue.ordering.by_time import TimestampQueue
from raftq.broker.queue.ordering.per_key import PerKeyQueue
from raftq.broker.queue.ordering.priorities import PriorityQueue
from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.replies import Sought, no_partition
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.operation_progress import REMEMBERED_REQUESTS, SeekCounts, SeekOrder, SeekPosition
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.broker.queue.structures.spans import BOUNDS, MessageSpan
from raftq.errors import RETRY_SOON_SECONDS, Busy, RaftqError
from raftq.log.machine import Applied, Meta

_Ranges = list[tuple[int, int]]

_OTHERS_PER_SPAN: Final = 4
"""Ranges of other subscriptions are only read, so a step takes more of them."""
_MESSAGES_PER_SPAN: Final = 4
"""Sorting this many messages by time or fair key costs as much as one range."""
_PRIORITIES_PER_SPAN: Final = 16
"""The same for counting their priorities. A scheduled message among them makes a step that much slower."""

_STEP_SPANS: Final = 500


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

    Rules:
    1. It gets those that a new subscription would get: they are stored, and neither expired, cancelled nor removed.
       What its filter has refused, or what has returned to another subscription, stays discarded. If a leader has
       matched the range against the present filter, the matches are given as `wanted`, and only they count.
    2. Its dead letters come back even if the retention has passed them, as in a redrive.
    3. A message leaves the total of its former outcome, so the totals still add up to the subscription's messages.
       A truncation in flight stays valid, because it covers only messages that nobody needs.
    """
    parts = reopenable(partition, subscription, start, stop, wanted=wanted)
    if parts:
        first, _ = parts[0]
        lower_start(state, partition, subscription, first)
    for part in parts:
        _reopen_range(partition, subscription, *part)
    return count_reopened(parts)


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


def count_reopened(ranges: Iterable[tuple[int, int]]) -> int:
    return sum([stop - start for start, stop in ranges])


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
    is_changing = subscription.is_joining or subscription.is_running(operation_progress.REMOVE)
    if is_changing or subscription.start != command.expected_start:
        return Applied(_changed(command))
    state.touch(partition)
    end = partition.next_offset
    target = min(command.target, end)
    subscription.seek = SeekPosition(command.revision, target, state.shared.next_delivery)
    subscription.watch_overtaken()
    subscription.marks = subscription.marks.after_seek(target)
    lower_start(state, partition, subscription, target)
    matching.begin(partition, subscription, target, command.matches)
    first = first_affected(partition, subscription, target)
    ready_queue = subscription.ready_queue
    if isinstance(ready_queue, PerKeyQueue):
        ready_queue.rewind(max(first, subscription.start), end, subscription.outstanding_ranges())
    elif isinstance(ready_queue, TimestampQueue):
        ready_queue.delivered_time = 0
    subscription.start_sweep(
        operation_progress.SweepProgress(operation_progress.SEEK, meta.log_time, end, cursor=first)
    )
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


def seek_step_end(partition: Partition, subscription: Subscription, start: int, stop: int, most: int) -> int:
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
    state: QueueGroupState,
    partition: Partition,
    subscription: Subscription,
    progress: operation_progress.SweepProgress,
    most: int,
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
    stop = seek_step_end(partition, subscription, start, end, most)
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
    reopen(state, partition, subscription, start, stop, wanted=wanted)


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


@dataclass(slots=True, kw_only=True)
class SeekCounter:
    """The counts of the offsets below `cursor`. The state may change between two steps."""

    target: int
    stop: int
    wanted: RangeSet | None = None
    foreign: RangeSet = field(default_factory=RangeSet)
    """For a subscription with a filter, its matches from the target on (`matching`)."""
    cursor: int = 0
    repeated: int = 0
    skipped: int = 0
    dead: int = 0
    messages: int = 0
    message_bytes: int = 0
    """By how much these two would raise what counts against the size limits. They may be negative."""

    def count_in_flight(self, partition: Partition, subscription: Subscription) -> None:
        for start, stop in union(map(BOUNDS, subscription.in_flight.spans())):
            self.repeated += count_reopened(coming_again(partition, self.target, start, stop))
            unwanted = self._unwanted(partition, subscription, max(start, self.target), stop)
            self.repeated -= count_reopened(unwanted)
            self._add_room(partition, subscription, unwanted, 1)
            if start < self.target:  # `step` takes these for freed, but they count until their delivery ends.
                self._add_room(partition, subscription, [(start, min(stop, self.target))], 1)

    def step(self, partition: Partition, subscription: Subscription) -> None:
        start = max(self.cursor, first_affected(partition, subscription, self.target))
        is_skipping = start < self.target
        stop = self.target if is_skipping else self.stop
        step_end = seek_step_end if partition.config.is_bounded else own_step_end
        self.cursor = step_end(partition, subscription, min(start, stop), stop, _STEP_SPANS)
        if is_skipping:
            unfinished = list(subscription.finished.missing(max(start, subscription.start), self.cursor))
            self.skipped += count_reopened(unfinished)
            self._add_room(partition, subscription, unfinished, -1)
            return
        if self.wanted is not None:
            self.cursor, _ = next(islice(self.wanted.covered(start, self.cursor), _STEP_SPANS, None), (self.cursor, 0))
        unwanted = self._unwanted(partition, subscription, start, self.cursor)
        self.skipped += count_reopened(unwanted)
        self._add_room(partition, subscription, unwanted, -1)
        reopened = reopenable(partition, subscription, start, self.cursor, wanted=self.wanted)
        self.repeated += count_reopened(reopened)
        self._add_room(partition, subscription, reopened, 1)
        dead = union(subscription.dead.ranges(start, self.cursor))
        self.dead += sum(dead.count_between(*part) for part in reopened) if dead else 0

    def _unwanted(self, partition: Partition, subscription: Subscription, start: int, stop: int) -> _Ranges:
        """The unfinished messages that only a former filter has matched."""
        if self.wanted is None:
            return []
        return unwanted_among(partition, subscription, start, min(stop, self.stop), (self.wanted, self.foreign))

    def _add_room(self, partition: Partition, subscription: Subscription, parts: _Ranges, sign: int) -> None:
        for part in parts if partition.config.is_bounded else ():
            messages, message_bytes = partition.backlog.not_counted(subscription, *part)
            self.messages += sign * messages
            self.message_bytes += sign * message_bytes

    def fits(self, partition: Partition) -> bool:
        """A seek that adds nothing fits, even if the partition is over a limit that was lowered."""
        adds = self.messages > 0 or self.message_bytes > 0
        return not adds or partition.has_room(self.messages, self.message_bytes)
