"""Applies the batch-wide delays, times to live and priorities of many consecutive batches at once.

This is the fast path of `publish.publish_plain`, for options that are in a batch's header instead of its
per-message columns. The state must be the one that `delivery_options.apply_options` leaves after each batch in
turn, because older replicas apply the same entries that way.
"""

from collections.abc import Sequence

from raftq.base import levels
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.schedule import Entry

BatchOptions = tuple[int, int, int, int, int]
"""A batch's first offset, message count, delay, time to live and priority."""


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
    partition.timers.scheduled.add_each(dues)
    state.apply_cost += min(len(expiries), len(dues))
    state.watch_schedules(partition)
