"""Applies a batch's delivery options: delay, time to live, priority, ordering and deduplication.

`publish` calls this if the batch or its queue has any of them, or if subscriptions may get different messages.
A batch stores a per-message option as a column, which takes one linear pass. The messages are then added to each
subscription as ranges.

`apply_together` is the fast path of `publish.publish_plain`. It takes many consecutive batches at once, whose delays,
times to live and priorities are in their headers instead of their columns. The state must be the one that
`apply_options` leaves after each batch in turn, because older replicas apply the same entries that way.
"""

from collections.abc import Iterable, Sequence
from itertools import chain, repeat
from typing import NamedTuple

from raftq.base import levels
from raftq.base.batch import (
    ALWAYS_REPEATED,
    DEDUP,
    DUE,
    EXPIRE,
    KEEPS_AGE,
    PRIORITIES,
    Buffer,
    Header,
    absolute_time,
    column,
)
from raftq.base.endings import LATE, REPEATED
from raftq.base.limits import DELAY_US_MAX
from raftq.broker.queue.config import BY_TIME, QueueConfig
from raftq.broker.queue.consuming.requeueing import dead_letter, expire
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.ordering.by_time import NONE_DELIVERED, TimestampQueue
from raftq.broker.queue.producing import filtering
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.queue.structures.ranges import union
from raftq.broker.queue.structures.schedule import Entry
from raftq.broker.queue.structures.spans import MessageSpan
from raftq.errors import InvalidArgument
from raftq.log.machine import NO_LEAD, ClockLead

_OPTION_FLAGS = DUE | EXPIRE | PRIORITIES | DEDUP
_SCANNED_MIN, _SCANNED_MAX = 64, 2_048

_TimedRange = tuple[int, int, int]
"""(time, start, stop)"""

BatchOptions = tuple[int, int, int, int, int]
"""A batch's first offset, message count, delay, time to live and priority."""


def has_options(header: Header) -> bool:
    """Whether the batch sets a delay, time to live, priority or dedup id."""
    return bool(header.flags & _OPTION_FLAGS or header.delay or header.ttl or header.priority)


def check_options(header: Header, config: QueueConfig) -> InvalidArgument | None:
    """The error if the queue's configuration does not support the batch's options."""
    if header.priority and config.priorities == 1:
        return InvalidArgument(
            "this queue has no priorities; create it with priorities=2 or more, or send without a priority"
        )
    if header.flags & DEDUP and not config.dedup_window_us:
        return InvalidArgument("this queue does not deduplicate; give it a dedup_window, or send without a dedup_id")
    if config.ordering == BY_TIME and (header.delay or header.flags & DUE):
        return InvalidArgument(
            "a queue with ordering='timestamp' delivers by timestamp, so it accepts neither delay nor deliver_at"
        )
    return None


def apply_options(
    state: QueueGroupState,
    partition: Partition,
    header: Header,
    body: Buffer,
    base: int,
    now: int,
    *,
    has_markers: bool,
) -> tuple[tuple[tuple[int, int], ...], tuple[Effect, ...]]:
    """Enqueue a new batch; return (position, offset of the original) of each duplicate, and the effects."""
    # `lead` is how far the group's log time is ahead of the wall clock.
    end, clock = base + header.count, BatchClock(now, state.shared.lead, header.base_time)
    _note_traits(partition, header, body, clock)
    times = partition.traits.times
    oldest = now - partition.config.reorder_window_us
    overdue = [] if times is None else [run for run in times.runs(base, end) if run[2] < oldest]
    _forget_finished(state, partition, header.count)
    expiries = _expiries(partition.config, header, body, base, clock)
    arrivals = _arrivals(header, body, base, clock) if partition.config.is_sqs else []
    ends_at_once = state.has(levels.EXPIRY_ON_ARRIVAL)
    stale = _stale(partition, expiries, arrivals, now) if ends_at_once else ()
    partition.timers.lifetimes.add([run for run in expiries if run[0] > now] if stale else expiries)
    dues = _dues(partition, header, body, base, clock)
    partition.timers.arrivals.add(arrivals or _underivable_arrivals(state, partition, expiries, now))
    ready_until = _ready_until(state, partition, now)
    partition.timers.scheduled.add([run for run in dues if run[0] > ready_until])
    state.apply_cost += (len(expiries) + len(dues)) // 2
    state.watch_schedules(partition)
    repeated: tuple[tuple[int, int], ...] = ()
    ids = column(body, header, "dedup_hash")
    if ids is not None:
        window = partition.config.dedup_window_us
        state.apply_cost += header.count // 2
        repeated = partition.dedup.publish(ids, base, now=now, window=window)
        # The hash ALWAYS_REPEATED marks a message as a duplicate outright.
        if state.has(levels.REPEAT_MARKS) and ALWAYS_REPEATED in (hashes := bytes(ids)):
            size = len(ALWAYS_REPEATED)
            marked = (n for n in range(header.count) if hashes.startswith(ALWAYS_REPEATED, n * size))
            repeated = tuple(sorted(({n: base + n for n in marked} | dict(repeated)).items()))
        for position, _ in repeated:
            # No later subscription gets it.
            partition.bounds.annul(base + position, base + position + 1)
    available = partition.available  # The effects that wake waiting receives.
    if partition.filters.matcher is not None:
        state.apply_cost += header.count // 2
        masks = filtering.masks_of(partition, header, body)  # Which filters each message matches.
        available = filtering.discard_unwanted(partition, masks, base, dict(repeated), now)
    if has_markers:
        state.apply_cost += header.count
        filtering.discard_foreign(partition, header, body, base, duplicates=dict(repeated))
    if not partition.subscriptions:
        _end_without_subscription(partition, [base + position for position, _ in repeated], stale)
    effects: dict[Effect, None] = {}
    earlier_end = base if times is None else partition.jumps.skip_back(base)
    for subscription in partition.subscriptions.values():
        for position, _ in repeated:
            partition.discard(subscription, base + position, base + position + 1, REPEATED)
        for part in (
            () if times is None else _late(state, subscription, overdue, earlier_end=earlier_end, oldest=oldest)
        ):
            for start, stop in list(subscription.finished.missing(*part)):
                span = MessageSpan(start, stop, 0, 0, ())
                effects[dead_letter(partition, subscription, span, LATE, "", now)] = None
        for part in stale:
            partition.bounds.annul(*part)
            for start, stop in list(subscription.finished.missing(*part)):
                span = MessageSpan(start, stop, 0, 0, ())
                effects |= dict.fromkeys(expire(partition, subscription, span, now))
        if subscription.filter:
            filtering.enqueue_wanted(partition, subscription, base, end)
            continue
        for start, stop in list(subscription.finished.missing(base, end)):
            partition.enqueue(subscription, start, stop)
    return repeated, (*available, *effects)


def _end_without_subscription(partition: Partition, duplicates: list[int], stale: Iterable[tuple[int, int]]) -> None:
    """Keep the records that subscriptions would, for readers and for later subscriptions."""
    for offset in duplicates:
        partition.origins.annulled[REPEATED].include(offset, offset + 1)
    for part in stale:
        partition.bounds.annul(*part)


def _stale(
    partition: Partition, expiries: list[_TimedRange], arrivals: list[_TimedRange], now: int
) -> Sequence[tuple[int, int]]:
    """The ranges that have expired before they arrive. A receive could take them before the next tick."""
    ranges = [run[1:] for run in expiries if run[0] <= now]
    if partition.timers.retention_us:
        ranges += [run[1:] for run in arrivals if run[0] + partition.timers.retention_us <= now]
    return list(union(ranges)) if ranges else ()


def _forget_finished(state: QueueGroupState, partition: Partition, count: int) -> None:
    """Drop acknowledged and discarded messages from the timers, faster than a batch of `count` adds new ones."""
    if not state.has(levels.CLEANUP_IN_STEPS):
        partition.timers.lifetimes.forget(partition.is_gone)
        partition.timers.scheduled.forget(partition.is_gone, partition.awaits_all_scheduled)
        return
    for schedule in (partition.timers.lifetimes, partition.timers.scheduled, partition.timers.arrivals):
        if schedule.is_unused:
            continue
        if schedule is not partition.timers.scheduled or not partition.awaits_all_scheduled():
            schedule.forget_some(partition.is_gone, min(_SCANNED_MIN + 2 * count, _SCANNED_MAX))


class BatchClock(NamedTuple):
    """Converts the times in a batch to log time."""

    now: int
    lead: ClockLead
    producer_time: int

    def log_times(self, values: Iterable[int]) -> list[int]:
        """Convert a column in which small values are durations, and the others wall-clock times."""
        now, lead, producer_time = self
        if lead != NO_LEAD:
            # If the nodes' clocks are the slow ones, the producer's clock is nearer to log time.
            shift_max = max(now - producer_time, 0)
            values = [min(lead.log_time_of(each), each + shift_max) if each > DELAY_US_MAX else each for each in values]
        return [absolute_time(value, now) for value in values]


def _runs(values: Iterable[int], start: int) -> list[_TimedRange]:
    """Group the offsets from `start` into runs of equal value, omitting those of value 0."""
    runs = []
    current = 0
    for offset, value in enumerate(chain(values, (0,)), start):
        if value != current:
            if current:
                runs.append((current, start, offset))
            current, start = value, offset
    return runs


def _dues(partition: Partition, header: Header, body: Buffer, base: int, clock: BatchClock) -> list[_TimedRange]:
    """The due time of each delayed message."""
    config, end = partition.config, base + header.count
    if partition.traits.times is not None:  # It is ordered by timestamp.
        window = config.reorder_window_us
        return [(t + window, low, high) for low, high, t in partition.traits.times.runs(base, end)]
    delay = header.delay or config.delay_us
    usual = clock.now + delay if delay else 0
    dues = column(body, header, "due")
    if dues is None:
        return [(usual, base, end)] if usual else []
    return _runs([due or usual for due in clock.log_times(dues)], base)


def _arrivals(header: Header, body: Buffer, base: int, clock: BatchClock) -> list[_TimedRange]:
    """When each message's retention starts. A forwarded dead letter may keep its age."""
    dues = column(body, header, "due") if header.ttl == KEEPS_AGE else None
    if dues is None:
        return [(clock.now, base, base + header.count)]
    return _runs([min(due, clock.now) or clock.now for due in clock.log_times(dues)], base)


def _underivable_arrivals(
    state: QueueGroupState, partition: Partition, expiries: list[_TimedRange], now: int
) -> list[_TimedRange]:
    """The arrivals of a native queue's new messages that expire before its `message_ttl`.

    A switch to SQS semantics subtracts that from each expiry time. It would take these messages for older than
    they are, and a shorter retention would then end them early.
    """
    queue_ttl = partition.config.message_ttl_us
    if not (queue_ttl and state.has(levels.OWN_TTL_ARRIVALS)):
        return []
    if partition.timers.retention_us:  # It is left from SQS semantics, and would apply to these arrivals.
        return []
    return [(now, start, stop) for expiry, start, stop in expiries if now < expiry < now + queue_ttl]


def _expiries(config: QueueConfig, header: Header, body: Buffer, base: int, clock: BatchClock) -> list[_TimedRange]:
    """The expiry time of each message: the earliest of its own, its batch's and a native queue's."""
    if config.is_sqs:
        lifetimes = [header.ttl] if header.ttl not in {0, KEEPS_AGE} else []
    else:
        lifetimes = [ttl for ttl in (header.ttl, config.message_ttl_us) if ttl]
    usual = clock.now + min(lifetimes) if lifetimes else 0
    ends = column(body, header, "expire")
    if ends is None:
        return [(usual, base, base + header.count)] if usual else []
    log_times = clock.log_times(ends)
    return _runs([min(end, usual) if end and usual else end or usual for end in log_times], base)


def _note_traits(partition: Partition, header: Header, body: Buffer, clock: BatchClock) -> None:
    """Store the columns that the ordering uses."""
    traits, count = partition.traits, header.count
    if traits.keys is not None:
        traits.keys.append(column(body, header, "key_hash") or repeat(0, count))
    if traits.levels is not None:
        top = partition.config.priorities - 1
        priorities = column(body, header, "priority") or repeat(header.priority, count)
        capped = bytes(range(top)).ljust(256, bytes([top]))
        traits.levels.append(bytes(priorities).translate(capped))
    if traits.times is None:
        return
    now, window = clock.now, partition.config.reorder_window_us
    # Cap timestamps, so that a fast producer clock neither makes others late nor delays its own for long.
    times: Iterable[int] = column(body, header, "time") or repeat(header.base_time, count)
    if clock.lead != NO_LEAD:
        times = map(clock.lead.log_time_of, times)
    traits.times.append([min(time, now + window) for time in times])


def _late(
    state: QueueGroupState,
    subscription: Subscription,
    overdue: list[tuple[int, int, int]],
    *,
    earlier_end: int,
    oldest: int,
) -> list[tuple[int, int]]:
    """The ranges that the subscription cannot deliver in timestamp order, of those that missed the reorder window.

    `earlier_end` is the offset after the message before their batch.
    """
    if not state.has(levels.OVERTAKEN_ONLY):
        return [(start, stop) for start, stop, _ in overdue]
    ready_queue = subscription.ready_queue
    assert isinstance(ready_queue, TimestampQueue), "the partition is ordered by timestamp"
    if not ready_queue.delivered_time:
        # It has not counted from its start, so any message that was due may have been delivered.
        ready_queue.delivered_time = NONE_DELIVERED if earlier_end <= subscription.start else oldest
    return [(start, stop) for start, stop, time in overdue if time < ready_queue.delivered_time]


def _ready_until(state: QueueGroupState, partition: Partition, now: int) -> int:
    """The latest due time with which a new message is ready at once.

    In timestamp order, an overdue message waits for the tick if an older one does. It would otherwise overtake that.
    """
    if partition.traits.times is None or not state.has(levels.OVERTAKEN_ONLY):
        return now
    first = partition.timers.scheduled.first()
    if first is None:
        return now
    first_due, _, _ = first
    return min(now, first_due)


def batches_before_cleanup(state: QueueGroupState, partition: Partition) -> int:
    """The number of batches that `apply_together` may take next.

    `apply_options` also drops finished messages from the timers. A batch for which that changes
    anything must go through it, or replicas would keep different entries.
    """
    # Without a subscription, a message may be finished as soon as it is published.
    if not (partition.subscriptions and state.has(levels.CLEANUP_IN_STEPS)):
        return 0
    schedules = [partition.timers.lifetimes, partition.timers.arrivals]
    if not partition.awaits_all_scheduled():
        schedules.append(partition.timers.scheduled)
    return min([schedule.additions_before_cleanup(partition.is_gone) for schedule in schedules])


def apply_together(state: QueueGroupState, partition: Partition, batches: Sequence[BatchOptions], now: int) -> None:
    """Record the batches' priorities, due times and expiries. The caller then enqueues the messages."""
    config = partition.config
    queue_delay, queue_ttl = config.delay_us, config.message_ttl_us
    dues: list[Entry] = []
    expiries: list[Entry] = []
    priorities: list[int] = []
    top = config.priorities - 1
    for start, count, delay, ttl, priority in batches:
        if delay or queue_delay:
            dues.append((now + (delay or queue_delay), start, start + count))
        if ttl or queue_ttl:
            lifetime = min(ttl, queue_ttl) or ttl or queue_ttl
            expiries.append((now + lifetime, start, start + count))
        if partition.traits.levels is not None:
            priorities += [min(priority, top)] * count
    if partition.traits.levels is not None:
        partition.traits.levels.append(priorities)
    partition.timers.lifetimes.add_each(expiries)
    partition.timers.arrivals.add_each(_underivable_arrivals(state, partition, expiries, now))
    partition.timers.scheduled.add_each(dues)
    state.apply_cost += min(len(expiries), len(dues))
    state.watch_schedules(partition)
