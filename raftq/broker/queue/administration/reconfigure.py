"""Applies a new configuration to the messages that a queue with semantics="sqs" already stores.

In SQS a changed setting also affects the backlog, while in a native queue it affects only later messages.
CONFIGURE calls this module if the old or the new configuration has SQS semantics.

Rules:
1. `message_ttl` counts from a message's arrival (`PartitionTimers.arrivals`), so a change applies to the backlog.
   A message's own time to live is kept apart, and applies if it is shorter.
2. With per-key ordering, a change of `delay` applies to the messages that were never delivered.
3. A native queue records expiry times, not arrivals. When it becomes an SQS queue, the arrivals are derived
   from those. A message whose arrival cannot be derived counts as new, so that it does not expire early.
   One whose own time to live is shorter than the queue's has its arrival recorded (`producing.delivery_options`).
4. When an SQS queue becomes a native one, its messages keep the retention that they have then.
5. One command does all this, so the metadata leader refuses such a change above `MAX_RECONFIGURED_MESSAGES`.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice
from operator import itemgetter
from typing import Final

from raftq.base.limits import SECOND
from raftq.broker.queue.config import BY_KEY, QueueConfig
from raftq.broker.queue.consuming.checked_sources import return_dead_letters
from raftq.broker.queue.effects import WAITING, Effect
from raftq.broker.queue.ordering.message_groups import MessageGroups
from raftq.broker.queue.ordering.per_key import ENCODED_FIELDS
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.origins import PUBLISH_OPTIONS
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.chunks import run
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.schedule import Entry, OffsetSchedule

_START: Final = itemgetter(1)
_TTL: Final = PUBLISH_OPTIONS.index("message_ttl_us")
_SQS_DELAY_MAX: Final = 900 * SECOND


def visits_backlog(old: QueueConfig, new: QueueConfig) -> bool:
    """Whether the work of applying this change grows with `backlog`."""
    if old.ordering != BY_KEY:
        return new.is_sqs and not old.is_sqs
    return new.is_sqs != old.is_sqs or (new.is_sqs and new.delay_us != old.delay_us)


def backlog(partition: Partition, most: int) -> int:
    """The messages, or ranges with one timer, that such a change visits. It may stop counting at `most`."""
    # `lifetimes` has the messages' expiry times, and `scheduled` the due times of delayed ones.
    schedules, messages = [partition.timers.lifetimes, partition.timers.arrivals], 0
    if partition.config.ordering == BY_KEY:
        schedules.append(partition.timers.scheduled)
        messages = sum([each.unfinished for each in partition.subscriptions.values()])
    timers = [sum(1 for _ in islice(_needed(partition, each), most)) for each in schedules]
    return max(messages, *timers)


def _needed(partition: Partition, schedule: OffsetSchedule) -> Iterator[Entry]:
    """Return a schedule's entries for messages that are still needed, by offset. It may list many older ones."""
    return schedule.overlapping(partition.bounds.needed_from, partition.next_offset)


def apply_to_backlog(state: QueueGroupState, partition: Partition, old: QueueConfig, now: int) -> tuple[Effect, ...]:
    """Adapt the stored messages to the partition's new configuration, if that or `old` has SQS semantics."""
    config, is_fifo = partition.config, partition.config.ordering == BY_KEY
    if is_fifo and config.is_sqs != old.is_sqs and not partition.is_fair:
        _replace_ready_queues(partition)
    if config.is_sqs:
        if not old.is_sqs:
            _derive_arrivals(partition, old, now)
        if is_fifo and config.delay_us != old.delay_us:
            _change_delay(partition, old.delay_us, now)
            if partition.journal is not None:  # Only a replay for inspection keeps one.
                _record_scheduled(partition)
        return_dead_letters(partition, now)
    state.watch_schedules(partition)
    return partition.available  # The effects that wake waiting receives.


def _replace_ready_queues(partition: Partition) -> None:
    for subscription in partition.subscriptions.values():
        encoded = subscription.ready_queue.encoded()[:ENCODED_FIELDS]
        subscription.ready_queue = partition.new_ready_queue(subscription)
        subscription.watch_overtaken()
        run(subscription.ready_queue.restore(encoded, subscription.outstanding()))


def _derive_arrivals(partition: Partition, old: QueueConfig, now: int) -> None:
    _convert_lifetimes(partition, old, now)
    arrivals = partition.timers.arrivals
    if old.ordering == BY_KEY and 0 < old.delay_us <= _SQS_DELAY_MAX:
        arrivals.add(
            [
                (due - old.delay_us, *part)
                for due, start, stop in _needed(partition, partition.timers.scheduled)
                if 0 <= due - old.delay_us <= now
                for part in arrivals.waiting.missing(start, stop)
            ]
        )
    stored = partition.jumps.missing(partition.bounds.needed_from, partition.next_offset)
    unknown = [part for each in stored for part in arrivals.waiting.missing(*each)]
    arrivals.add([(now, *part) for part in unknown])


def _convert_lifetimes(partition: Partition, old: QueueConfig, now: int) -> None:
    """Turn the expiry times that came from the queue's `message_ttl` into arrivals."""
    periods = partition.origins.periods  # Earlier options, each with the offset where it ends.
    own: list[Entry] = []
    arrivals: list[Entry] = []
    latest = 0
    for entry in _needed(partition, partition.timers.lifetimes):
        expiry, start, stop = entry
        at = bisect_right(periods, start, key=itemgetter(0))
        ttl: int | None = old.message_ttl_us
        if at < len(periods) and (ttl or periods[at][1]):
            options = periods[at][1]
            ttl = options[_TTL] if options else None
        if ttl == 0 or partition.timers.arrivals.waiting.overlaps(start, stop):
            own.append(entry)
        elif ttl is not None:
            # Arrivals ascend with offsets, so only a message's own time to live gives an earlier one.
            if expiry - ttl < latest:
                own.append(entry)
            latest = max(latest, min(expiry - ttl, now))
            arrivals.append((latest, start, stop))
    partition.timers.lifetimes.replace(own)
    partition.timers.arrivals.add(arrivals)


def _change_delay(partition: Partition, old_delay: int, now: int) -> None:
    delay, scheduled = partition.config.delay_us, partition.timers.scheduled
    since = now - max(delay, old_delay)
    recent = [entry for entry in _needed(partition, partition.timers.arrivals) if entry[0] >= since]
    entries = []
    for due, start, stop in _needed(partition, scheduled):
        at = bisect_right(recent, start, key=_START) - 1
        is_queue_delay = at >= 0 and start < recent[at][2] and due == recent[at][0] + old_delay
        entries.append((due + (delay - old_delay) * is_queue_delay, start, stop))
    scheduled.replace(entries)
    if delay < old_delay:
        return
    exempt = _delivered_or_finished(partition)
    delayed = [
        (arrival + delay, *part)
        for arrival, start, stop in recent
        if arrival + delay > now
        for ready in scheduled.waiting.missing(partition.bounds.skip_unneeded(start), stop)
        for part in exempt.missing(*ready)
    ]
    scheduled.add(delayed)
    for subscription in partition.subscriptions.values():
        assert isinstance(subscription.ready_queue, MessageGroups)
        for _, start, stop in delayed:
            if (first := max(start, subscription.start)) < stop:
                subscription.ready_queue.delay(first, stop)
                subscription.delayed_messages += stop - first


def _record_scheduled(partition: Partition) -> None:
    """Tell the journal that the delayed messages may have new due times."""
    for subscription in partition.subscriptions.values():
        for part in partition.timers.scheduled.waiting.covered(subscription.start, partition.next_offset):
            for start, stop in subscription.finished.missing(*part):
                partition.record(WAITING, subscription, start, stop)


def _delivered_or_finished(partition: Partition) -> RangeSet:
    """Return the messages that any subscription has delivered or finished. Due times apply to all subscriptions."""
    found = RangeSet()
    for each in partition.subscriptions.values():
        spans = [*each.ready_queue.tried(), *each.outstanding()]
        for part in (*each.finished, *(span[:2] for span in spans)):
            found.include(*part)
    return found
