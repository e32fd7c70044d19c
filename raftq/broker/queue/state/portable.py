"""Expresses an exported partition in the terms of feature level 9, and recovers the rest when it arrives at level 10.

A copy must load at both levels, so it has no field of level 10. It needs none: a message that waits below the floor
is deliverable at either level. Only those in flight need care, because level 9 discards them when they come back.
Level 9 also needs a subscription, so a log without one gets a stand-in, which expires once there is another.
"""

from copy import copy

from raftq.base.endings import FAILOVER
from raftq.base.limits import SECOND
from raftq.base.queue_options import NO_POLICY, SubscriptionSpec
from raftq.base.reserved_names import STAND_IN_SUBSCRIPTION
from raftq.broker.queue.commands.layout import OFFSET_MAX
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription, is_in_seek
from raftq.broker.queue.structures.ranges import RangeSet, union


def exported_subscriptions(partition: Partition) -> list[Subscription]:
    """Return the subscriptions as a copy stores them. The partition does not change."""
    if not partition.subscriptions:
        spec = SubscriptionSpec(STAND_IN_SUBSCRIPTION, expires_us=SECOND)
        stand_in = Subscription.of(partition.queue, spec, partition.next_offset)
        stand_in.ready_queue = partition.new_ready_queue(stand_in)
        return [stand_in]
    return [_with_spared_deliveries(partition, each) for each in partition.subscriptions.values()]


def _with_spared_deliveries(partition: Partition, subscription: Subscription) -> Subscription:
    """Count the messages in flight that only their age has put below the floor as `Subscription.spared`."""
    bounds = partition.bounds
    in_flight = _deliverable_in_flight(partition, subscription, bounds.trimmed) if bounds.aged else []
    if not in_flight:
        return subscription
    exported = copy(subscription)
    exported.spared = union((*subscription.spared, *in_flight))
    return exported


def without_empty_policy(subscription: Subscription) -> Subscription:
    """Leave out the revision of a policy without options. Else one pause would keep all later copies from level 9."""
    if subscription.policy.text or not subscription.policy.revision:
        return subscription
    exported = copy(subscription)
    exported.policy = NO_POLICY
    return exported


def without_requests(subscription: Subscription) -> Subscription:
    """Leave out the records of skips and redeliveries. No client repeats such a request in another cluster."""
    if not subscription.chosen_requests:
        return subscription
    exported = copy(subscription)
    exported.chosen_requests = ()
    exported.redelivered_at = 0
    return exported


def without_reports(subscription: Subscription) -> Subscription:
    """Leave out which deaths are reported. An import counts them all as reported."""
    if not (subscription.dead.reported or subscription.dead.announced):
        return subscription
    exported = copy(subscription)
    exported.dead = copy(subscription.dead)
    exported.dead.reported = exported.dead.announced = RangeSet()
    return exported


def drop_stand_in(partition: Partition) -> None:
    """Remove the stand-in, unless it has been used. It then expires as any subscription does."""
    stand_in = partition.subscriptions.get(STAND_IN_SUBSCRIPTION)
    if stand_in is None or len(partition.subscriptions) > 1 or stand_in.used:
        return
    # Only a subscription records the offsets that a promotion has skipped, until the leader has marked them.
    if FAILOVER not in stand_in.discarded_ranges:
        partition.origins.inherit(stand_in)
        partition.remove(stand_in)


def begin_reports(partition: Partition) -> None:
    """Count all deaths so far as reported: those from before feature level 10, or from before an import."""
    partition.forwards_from = partition.next_offset
    subscription = partition.subscriptions.get(DEFAULT_SUBSCRIPTION)
    if subscription is not None and subscription.dead.messages:
        subscription.dead.report(0, OFFSET_MAX)


def begin_sparing(partition: Partition) -> None:
    """Spare the messages below the floor of a state of level 9, except those that end at their requeue.

    One of those may have been deleted by key, and must not be delivered again.
    """
    ends = [
        stop
        for subscription in partition.subscriptions.values()
        for part in _deliverable_in_flight(partition, subscription, 0)
        for _, stop in subscription.spared.missing(*part)
    ]
    partition.bounds.spare_from(max(ends, default=0))


def _deliverable_in_flight(partition: Partition, subscription: Subscription, start: int) -> list[tuple[int, int]]:
    """The messages in flight from `start` up to the floor that are neither expired nor removed."""
    bounds = partition.bounds
    if subscription.first_unfinished(start) >= bounds.floor:
        return []
    return [
        part
        for _, _, span in subscription.in_flight.overlapping(start, bounds.floor)
        for part in bounds.receivable(max(span.start, start), bounds.expired_end(span.stop))
    ]


def without_past_seek(subscription: Subscription) -> Subscription:
    """Leave out the records of a seek that has ended. Else one seek would keep all later copies from level 9."""
    if not (subscription.seek or subscription.seek_order) or is_in_seek(subscription):
        return subscription
    exported = copy(subscription)
    exported.seek = exported.seek_order = None
    return exported
