"""Ranks subscriptions by how much they need attention, for the dashboard's front page and a queue's overview."""

from collections.abc import Iterable
from typing import NamedTuple

from raftq import QueueStats, SubscriptionStats
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.client.internal.results import without_unused_backlog


class _Urgency(NamedTuple):
    """A subscription's sort key. It is compared field by field, so an earlier field outweighs all later ones."""

    lacks_consumer: bool
    is_failing: bool
    has_dead_letters: bool
    is_stalled: bool
    depth: int
    is_used: bool
    is_default: bool


def _urgency(name: str, subscription: SubscriptionStats) -> _Urgency:
    is_stalled = bool(subscription.ready) and not subscription.settle_rate
    return _Urgency(
        lacks_consumer=is_stalled and not subscription.consumers,
        is_failing=subscription.is_failing,
        has_dead_letters=bool(subscription.dead),
        is_stalled=is_stalled,
        depth=subscription.depth,
        is_used=not subscription.is_unused,
        is_default=name == DEFAULT_SUBSCRIPTION,
    )


def most_urgent(queue: QueueStats) -> str:
    """The name of the subscription that most needs attention."""
    subscriptions = without_unused_backlog(queue).subscriptions
    return max(subscriptions, key=lambda name: _urgency(name, subscriptions[name]), default=DEFAULT_SUBSCRIPTION)


class FailingSubscription(NamedTuple):
    """A subscription in which much is failing."""

    queue: str
    subscription: str
    retrying: int
    dead: int


def failing(queues: Iterable[QueueStats]) -> list[FailingSubscription]:
    """The failing subscriptions, those with the most retries first."""
    found = [
        FailingSubscription(queue.name, name, subscription.retrying or 0, subscription.dead)
        for queue in queues
        for name, subscription in queue.subscriptions.items()
        if subscription.is_failing and not queue.is_standby
    ]
    return sorted(found, key=lambda each: -each.retrying)
