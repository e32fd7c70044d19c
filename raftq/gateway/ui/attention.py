"""Chooses the subscription on which a queue's overview opens."""

from typing import NamedTuple

from raftq.client.administration.stats import QueueStats, SubscriptionStats
from raftq.client.results import DEFAULT_SUBSCRIPTION
from raftq.gateway.ui.logs import without_unused_backlog


class _Urgency(NamedTuple):
    """Compared field by field, so an earlier one outweighs all later ones."""

    lacks_consumer: bool
    has_dead_letters: bool
    is_stalled: bool
    depth: int
    is_used: bool
    is_default: bool


def _urgency(name: str, subscription: SubscriptionStats) -> _Urgency:
    is_stalled = bool(subscription.ready) and not subscription.settle_rate
    return _Urgency(
        lacks_consumer=is_stalled and not subscription.consumers,
        has_dead_letters=bool(subscription.dead),
        is_stalled=is_stalled,
        depth=subscription.depth,
        is_used=not subscription.is_unused,
        is_default=name == DEFAULT_SUBSCRIPTION,
    )


def most_urgent(queue: QueueStats) -> str:
    """The name of the subscription that most needs attention."""
    subscriptions = without_unused_backlog(queue).subscriptions
    return max(
        subscriptions,
        key=lambda name: _urgency(name, subscriptions[name]),
        default=DEFAULT_SUBSCRIPTION,
    )
