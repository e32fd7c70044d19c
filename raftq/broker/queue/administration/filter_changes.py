"""Applies SET_FILTER, which replaces a subscription's header filter in one partition.

Messages are matched when they are published, so the backlog stays as it is.
"""

from raftq.broker.queue.administration.filter_rules import over_limits
from raftq.broker.queue.commands.set_filter import FilterPrecondition, SetFilter
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import FilterSet, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RETRY_SOON_SECONDS, Busy
from raftq.log.machine import Applied, Meta


def set_filter(state: QueueGroupState, _: Meta, command: SetFilter) -> Result[FilterSet]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    spec = command.spec
    subscription = partition.subscriptions.get(spec.name)
    if subscription is not None and subscription.spec.without_policy() == spec:
        return Applied(FilterSet())
    if subscription is None or not _is_as_expected(subscription, command.expected):
        text = f"subscription {spec.name!r} of queue {command.queue} has changed meanwhile; retry"
        return Applied(Busy(text, retry_after=RETRY_SOON_SECONDS))
    if command.checks_limits:
        refusal = over_limits(partition, spec.filter, replacing=spec.name)
        if refusal is not None:
            return Applied(refusal)
    state.touch(partition)
    subscription.set_filter(spec, since=partition.next_offset)
    partition.filters.follow(partition.subscriptions.values())
    return Applied(FilterSet())


def _is_as_expected(subscription: Subscription, expected: FilterPrecondition) -> bool:
    """Whether the subscription has the filter and the start that the proposer saw.

    One without a filter never does. Log truncation counts its outcomes differently, so it cannot get a filter.
    """
    found = FilterPrecondition.of(subscription.spec, subscription.start)
    return bool(subscription.filter) and found == expected
