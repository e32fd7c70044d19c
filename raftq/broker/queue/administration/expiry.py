"""Expires the messages of a partition whose time to live or SQS retention has ended. TICK calls it.

An expired message is discarded or dead-lettered in every subscription. Each call does a bounded amount of work.
"""

from itertools import islice
from typing import Final

from raftq.base import levels
from raftq.broker.queue.administration import joint_expiry
from raftq.broker.queue.consuming.bulk_expiry import OFFSETS_PER_WORK, block_around, expire_ranges
from raftq.broker.queue.consuming.delivery_lookup import FoundDelivery
from raftq.broker.queue.consuming.requeueing import DELIVERY_WORK, expire, requeue_rest
from raftq.broker.queue.effects import Effect
from raftq.broker.queue.state.expiry_slack import expiry_slack_us
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.log.machine import Meta

_EXPIRY_WORK: Final = 3
"""The work of expiring one range in one subscription; `tick.STEP_WORK` defines the unit."""


def end_lifetimes(state: QueueGroupState, meta: Meta, partition: Partition, most: int) -> tuple[int, list[Effect]]:
    """Expire due messages for about `most` units of work; return the work done and the effects.

    Adjacent batches are merged first, so that each range is withdrawn once.
    """
    state.touch(partition)
    if expiry_slack_us(state.level, partition):
        return most, _end_jointly(state, meta, partition, most)
    if block := _overdue_block(state, partition, most):
        work, effects = _end_block(state, meta, partition, *block)
        state.watch_schedules(partition)
        return work, [*effects, *partition.freed]
    ended, work = _pop_step(partition, meta.log_time, most)
    pieces, effects = end_messages(state, meta, partition, ended)
    for schedule in partition.timers.lifetimes, partition.timers.arrivals:
        schedule.forget_some(partition.is_gone, most // _EXPIRY_WORK + 1)
    state.watch_schedules(partition)
    return work + pieces, [*effects, *partition.freed]


def _end_jointly(state: QueueGroupState, meta: Meta, partition: Partition, most: int) -> list[Effect]:
    ended = joint_expiry.pop_due(partition, meta.log_time, most)
    effects = joint_expiry.expire_jointly(state, partition, ended, meta.log_time)
    for part in ended:
        partition.annul(*part)
    partition.trim()
    partition.timers.lifetimes.forget_some(partition.is_gone, most // len(partition.subscriptions) + 1)
    state.watch_schedules(partition)
    return [*effects, *partition.freed]


def _overdue_block(state: QueueGroupState, partition: Partition, most: int) -> tuple[int, int] | None:
    """Return the aligned block of offsets to expire in bulk (`bulk_expiry`), or None.

    That applies if an earlier tick has left the next expiry overdue, and its range is short.
    """
    expiry = partition.timers.next_expiry()
    if expiry is None or not state.has(levels.BULK_EXPIRY):
        return None
    expires_at, offset, schedule = expiry
    if expires_at > state.shared.unfinished_tick:
        return None
    start, stop = block_around(offset, most // (len(partition.subscriptions) or 1))
    entry = schedule.first()
    assert entry is not None, "the next expiry heads its schedule"
    _, _, entry_stop = entry
    return (start, stop) if entry_stop - offset <= stop - start else None


def _end_block(
    state: QueueGroupState, meta: Meta, partition: Partition, start: int, stop: int
) -> tuple[int, list[Effect]]:
    """Expire all that is due in [start, stop); return the work done and the effects."""
    ended = union(
        part
        for schedule, cutoff in partition.timers.expiry_cutoffs(meta.log_time)
        for part in schedule.pop_within(start, stop, cutoff)
    )
    effects: list[Effect] = []
    work = _EXPIRY_WORK + len(ended) + ended.count() // 2
    for subscription in partition.subscriptions.values():
        spans, more = expire_ranges(state, partition, subscription, ended, meta.log_time)
        work += spans * _EXPIRY_WORK + ended.count() // OFFSETS_PER_WORK
        effects += more
    for part in ended:
        partition.annul(*part)
        if partition.config.is_sqs:
            work += _end_leases(state, meta, partition, part, effects) * DELIVERY_WORK
    partition.trim()
    return work, effects


def end_messages(state: QueueGroupState, meta: Meta, partition: Partition, ended: RangeSet) -> tuple[int, list[Effect]]:
    """Expire these messages in every subscription; return the work done and the effects."""
    effects: list[Effect] = []
    pieces = 0
    for start, stop in ended:
        for subscription in partition.subscriptions.values():
            for span in state.withdraw(partition, subscription, start, stop):
                effects += expire(partition, subscription, span, meta.log_time)
                pieces += 1
        partition.annul(start, stop)
    for part in ended if partition.config.is_sqs else ():
        pieces += _end_leases(state, meta, partition, part, effects) * DELIVERY_WORK
    partition.trim()
    return pieces, effects


def _pop_step(partition: Partition, now: int, most: int) -> tuple[RangeSet, int]:
    """Remove due entries from the schedules; return their messages and the work.

    A long entry is cut where it has too many separate ranges or SQS leases.
    """
    ended, entries = RangeSet(), 0
    each = _EXPIRY_WORK * (len(partition.subscriptions) or 1)
    left = max(most // each, 1)
    while left > 0 and (first := partition.timers.next_expiry()) and first[0] <= now:
        entry = first[2].first()
        assert entry is not None, "the next expiry heads its schedule"
        _, start, stop = entry
        if stop - start > left:
            stop = _reach(partition, start, stop, left)
        first[2].remove_first_part(entry, stop)
        ended.include(start, stop)  # Both schedules may have a message.
        left -= stop - start
        entries += 1
    # Each call also scans the schedules, so it counts as a part of the step at least.
    return ended, max(entries * each, most // 8)


def _reach(partition: Partition, start: int, stop: int, most: int) -> int:
    """The end of a range from `start` in which no subscription has many more than `most` spans or leases."""
    for subscription in partition.subscriptions.values():
        stop = subscription.reach(start, stop, partition.timers.scheduled.waiting, most)
        leases = subscription.in_flight.leases_in(start, stop) if partition.config.is_sqs else ()
        stop, _ = next(islice(leases, most, None), (stop, 0))
    return max(stop, start + 1)


def _end_leases(
    state: QueueGroupState, meta: Meta, partition: Partition, part: tuple[int, int], effects: list[Effect]
) -> int:
    """End the leases of expired messages, as SQS does, and return how many. Sessions keep their deliveries."""
    ended = 0
    for subscription in partition.subscriptions.values():
        for _, delivery in list(subscription.in_flight.leases_in(*part)):
            held = FoundDelivery(partition, subscription, delivery, subscription.in_flight[delivery])
            effects += requeue_rest(state, meta, held)
            ended += 1
    return ended
