"""Applies EXPIRE, AGE_OUT and DISCARD_UNASKED, which enforce the retention of a queue with retain="log".

The *floor* is the offset below which its messages have expired for readers and for new subscriptions.

Rules:
1. AGE_OUT, for `retain_seconds`, raises only the floor. Subscriptions keep what they have not finished, or a consumer
   that is away would lose messages that nobody has given up.
2. But a "default" that no receive has asked for in any partition keeps nothing, or a log that only readers use would
   never shrink. If other groups have partitions, the leader asks them, and then proposes DISCARD_UNASKED.
3. EXPIRE, for `retain_bytes` and trims, also raises `OffsetBounds.trimmed`. It discards the ready and delayed
   messages below that, and those in flight when they are requeued. Below feature level 10, it serves age too.
4. From feature level 3, ticks continue the work if the messages are too many for one command.
5. Dead letters stay, and so do redriven ones. Below feature level 9, those go when the floor rises again.

`RetainedMessages` tells the leader which messages count against `retain_bytes`. `raftq.log.storage.retained_size`
reads that view while it measures their size on disk.
"""

from collections.abc import Callable
from itertools import islice

from raftq.base import levels
from raftq.base.endings import RETENTION
from raftq.broker.queue.commands.retention_commands import AgeOut, DiscardUnasked, Expire
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.replies import LogsExpired
from raftq.broker.queue.state import operation_progress
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.log.machine import Applied, Meta, RetentionBound


def expire(state: QueueGroupState, meta: Meta, command: Expire) -> Result[LogsExpired]:
    return _apply_to_each(state, meta, command.bounds, _expire)


def age_out(state: QueueGroupState, meta: Meta, command: AgeOut) -> Result[LogsExpired]:
    return _apply_to_each(state, meta, command.bounds, _age_out)


def discard_unasked(state: QueueGroupState, meta: Meta, command: DiscardUnasked) -> Result[LogsExpired]:
    return _apply_to_each(state, meta, command.bounds, _discard_unasked)


def _apply_to_each(
    state: QueueGroupState,
    meta: Meta,
    bounds: tuple[RetentionBound, ...],
    apply: Callable[[QueueGroupState, Partition, int, int], int],
) -> Result[LogsExpired]:
    """Call `apply` with each partition, its bound and the time. It returns the number of messages discarded."""
    messages = 0
    freed: list[Effect] = []
    for bound in bounds:
        partition = state.partitions.get((bound.queue, bound.partition))
        if partition is not None:
            messages += apply(state, partition, min(bound.offset, partition.next_offset), meta.log_time)
            freed += partition.freed
    return Applied(LogsExpired(messages), tuple(freed))


def _expire(state: QueueGroupState, partition: Partition, bound: int, now: int) -> int:
    bounds = partition.bounds
    if not bounds.is_log or bound <= bounds.trimmed:
        return 0
    state.touch(partition)
    # What still waits below the old bound was redriven, or is left to a sweep that is running.
    start = bounds.trimmed if state.has(levels.SPARED_REDRIVES) else 0
    _raise_floor(partition, bounds.skip_expired(bound), trimmed=bound)
    messages = sum(_discard(state, partition, each, start, bound, now) for each in partition.subscriptions.values())
    partition.trim()
    return messages


def _age_out(state: QueueGroupState, partition: Partition, bound: int, now: int) -> int:
    if not partition.bounds.is_log or bound <= partition.bounds.floor:
        return 0
    state.touch(partition)
    _raise_floor(partition, bound, trimmed=partition.bounds.trimmed)
    partition.trim()
    here = state.queues[partition.queue]
    is_unasked = len(here) == partition.config.partitions and all(each.unasked_default for each in here)
    return _discard_unasked(state, partition, bound, now) if is_unasked else 0


def _discard_unasked(state: QueueGroupState, partition: Partition, bound: int, now: int) -> int:
    default = partition.unasked_default
    if default is None:
        return 0
    state.touch(partition)
    messages = _discard(state, partition, default, partition.bounds.trimmed, partition.bounds.expired_end(bound), now)
    partition.trim()
    return messages


def _raise_floor(partition: Partition, floor: int, *, trimmed: int) -> None:
    in_flight_from = floor
    if trimmed < floor and partition.bounds.removed:
        for subscription in partition.subscriptions.values():
            if subscription.first_unfinished(trimmed) < floor:
                starts = (span.start for _, _, span in subscription.in_flight.overlapping(trimmed, floor))
                in_flight_from = min(in_flight_from, min(starts, default=floor))
    partition.bounds.raise_floor(floor, trimmed=trimmed, in_flight_from=in_flight_from)


def _discard(
    state: QueueGroupState, partition: Partition, subscription: Subscription, start: int, stop: int, now: int
) -> int:
    """Discard the waiting messages in [start, stop), as far as one step gets. A sweep does the rest."""
    if state.has(levels.SPARED_BACKLOGS):
        start = subscription.first_unfinished(start)
        if start >= stop:
            return 0
        for running in subscription.sweeps:
            if running.action == operation_progress.RAISE_FLOOR and running.stage == operation_progress.RUNNING:
                running.stop = max(running.stop, stop)
    end = stop
    if state.has(levels.BACKLOGS_IN_STEPS):
        end = step_end(partition, subscription, start, stop, operation_progress.STEP_SPANS)
    if end < stop:
        subscription.start_sweep(
            operation_progress.SweepProgress(operation_progress.RAISE_FLOOR, now, stop, cursor=end)
        )
        state.watch_sweeps(partition)
    return discard_waiting(state, partition, subscription, start, end)


def step_end(partition: Partition, subscription: Subscription, start: int, stop: int, most: int) -> int:
    """Return an end, at most `stop`, that limits a step from `start` to about `most` spans of each kind."""
    stop = subscription.reach(start, stop, partition.timers.scheduled.waiting, most)
    stop, _ = next(islice(subscription.spared.covered(start, stop), most, None), (stop, stop))
    return stop


def discard_waiting(
    state: QueueGroupState, partition: Partition, subscription: Subscription, start: int, stop: int
) -> int:
    """Take one step, and return the number of messages discarded."""
    parts = list(subscription.spared.missing(start, stop)) if subscription.spared else [(start, stop)]
    waiting = [span for part in parts for span in state.withdraw(partition, subscription, *part)]
    return partition.discard_all(subscription, waiting, RETENTION)


class RetainedMessages:
    """A live view of one partition. Implements `raftq.log.storage.retained_size.RetainedView`."""

    def __init__(self, partition: Partition, find_in_service: Callable[[], Partition | None]) -> None:
        self._find_in_service = find_in_service
        self._version = partition.version
        self._partition = partition
        self.queue = partition.queue
        self.partition = partition.number
        self.codec = partition.strongest_codec

    @property
    def is_current(self) -> bool:
        in_service = self._find_in_service()
        return in_service is self._partition and self._partition.version == self._version

    @property
    def span(self) -> range:
        partition = self._partition
        stop = partition.examined_to if partition.config.keep_last else partition.next_offset
        return range(partition.bounds.deliverable_from, stop)

    @property
    def may_have_gaps(self) -> bool:
        partition = self._partition
        all_retained_from = max(partition.bounds.removed.end, partition.bounds.keep_from)
        return bool(partition.config.keep_last) or partition.bounds.deliverable_from < all_retained_from

    @property
    def unsplit_from(self) -> int:
        partition = self._partition
        # Only batches that have left the Raft log (below `passed`) are split into partial batches. But a
        # partition that came from another group (`arrival` > 0) may have brought some into the log.
        return partition.next_offset if partition.arrival else partition.bounds.passed

    def first_from(self, start: int) -> int:
        partition = self._partition
        return partition.first_needed(max(start, partition.bounds.deliverable_from))

    def ranges(self, start: int, stop: int) -> list[tuple[int, int]]:
        partition = self._partition
        start = max(start, partition.bounds.deliverable_from)
        if start >= min(stop, partition.bounds.keep_from):
            return list(partition.bounds.removed.missing(start, stop))
        # What is below the floor, or was sent before the queue became a log, counts only until it is settled.
        unsettled = partition.gone(start, stop).missing(start, stop)
        return [part for each in unsettled for part in partition.bounds.removed.missing(*each)]

    def count(self, start: int, stop: int) -> int:
        partition = self._partition
        if start < partition.bounds.keep_from:
            return sum(high - low for low, high in self.ranges(start, stop))
        return stop - start - partition.bounds.removed.count_between(start, stop)
