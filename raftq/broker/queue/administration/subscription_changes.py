"""Applies SET_FILTER and SET_POLICY, which replace a subscription's header filter or own options in one partition.

Messages are matched when they are published, so a new filter leaves the backlog as it is. After a change of options,
deliveries in flight keep their deadlines, and retries their times, as with a change of the queue's.

`filter_refusal` decides whether a subscription may have a filter, also when it is created. Sessions store these errors
as replies. Their texts are therefore snapshot data, and must not change.
"""

from raftq.base.filters import MAX_PATTERN_STATES, MAX_QUEUE_FILTER_BYTES, pattern_states
from raftq.broker.queue.commands.core import LATEST, Subscribe
from raftq.broker.queue.commands.subscription_commands import FilterPrecondition, SetFilter, SetPolicy
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION
from raftq.broker.queue.consuming.checked_sources import return_dead_letters
from raftq.broker.queue.effects import Result
from raftq.broker.queue.replies import FilterSet, no_partition
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.errors import RETRY_SOON_SECONDS, Busy, InvalidArgument
from raftq.log.machine import Applied, Meta


def filter_refusal(partition: Partition, command: Subscribe) -> InvalidArgument | None:
    """The error if the partition cannot give this subscription the command's filter."""
    name = command.subscription
    if name == DEFAULT_SUBSCRIPTION:
        return InvalidArgument(f"subscription {name!r} cannot have a filter; choose another name")
    if command.start != LATEST and command.matches is None:
        return InvalidArgument("a subscription with a filter starts at 'latest'; omit the start")
    if command.expires_us:
        return InvalidArgument("a subscription with a filter cannot expire; omit expires_after")
    known = partition.subscriptions.get(name)
    if known is None or known.filter == command.filter:
        return None
    return InvalidArgument(
        f"subscription {name!r} exists with {'another' if known.filter else 'no'} filter, and a "
        "filter never changes; subscribe under a new name, and delete this one once it has drained"
    )


def over_filter_limits(partition: Partition, filter_text: str, *, replacing: str = "") -> InvalidArgument | None:
    """The error if the partition's filters would be too large with this one, and without that of `replacing`."""
    others = (each for name, each in partition.subscriptions.items() if name != replacing)
    texts = [*(each.filter for each in others), filter_text]
    if sum(map(len, texts)) > MAX_QUEUE_FILTER_BYTES:
        return InvalidArgument(
            f"the filters of a queue take at most {MAX_QUEUE_FILTER_BYTES} bytes as JSON; use fewer or shorter values"
        )
    if pattern_states(texts) > MAX_PATTERN_STATES:
        return InvalidArgument(
            f"the wildcard patterns of a queue have at most {MAX_PATTERN_STATES} words, counting "
            "one more for each pattern; use fewer or shorter patterns"
        )
    return None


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
        refusal = over_filter_limits(partition, spec.filter, replacing=spec.name)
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


def set_policy(state: QueueGroupState, meta: Meta, command: SetPolicy) -> Result[None]:
    partition = state.partitions.get((command.queue, command.partition))
    if partition is None:
        return Applied(no_partition(command.queue, command.partition))
    subscription = partition.subscriptions.get(command.subscription)
    if subscription is not None and subscription.policy == command.policy:
        return Applied(None)
    if subscription is None or (subscription.start, subscription.policy) != (command.start, command.expected):
        text = f"subscription {command.subscription!r} of queue {command.queue} has changed meanwhile; retry"
        return Applied(Busy(text, retry_after=RETRY_SOON_SECONDS))
    state.touch(partition)
    if subscription.config.paused and subscription.expires_us:
        subscription.used = meta.log_time  # It could not have been used.
    subscription.refill(meta.log_time)  # At the old rate.
    partition.set_policy(subscription, command.policy)
    state.watch_limits(partition, subscription)
    if partition.config.is_sqs:
        return_dead_letters(partition, meta.log_time)
        state.watch_sweeps(partition)
    return Applied(None, subscription.available)
