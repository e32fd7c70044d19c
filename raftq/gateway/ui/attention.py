"""Says which subscriptions need attention, and ranks them, for the dashboard's front page and a queue's pages."""

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftq import QueueStats, SubscriptionStats
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.client.internal.results import most_in_dead_letter_queue, without_unused_backlog

BEHIND_SECONDS: Final = 300


def is_behind(queue: QueueStats, subscription: SubscriptionStats) -> bool:
    """Whether its lag is too long. The messages of a standby or a dead-letter queue are meant to wait."""
    is_consumed = not (queue.is_standby or queue.dead_letter_sources or subscription.is_unused)
    return is_consumed and subscription.lag.seconds >= BEHIND_SECONDS


class DeadLetterShare(NamedTuple):
    """A subscription's dead letters: its own, and its share of a dead-letter queue that others may use too."""

    messages: int
    is_upper_bound: bool
    """Several have forwarded to that queue, and some messages have left it. Nodes do not count whose remain."""
    is_partial: bool
    """The size of that queue is not known."""
    needs_attention: bool


def forwarded_by_target(queues: Iterable[QueueStats]) -> Counter[str | None]:
    """How many messages these queues have ever forwarded to each dead-letter queue."""
    totals = Counter[str | None]()
    for queue in queues:
        totals[queue.dead_letter_queue] += sum(each.forwarded or 0 for each in queue.subscriptions.values())
    return totals


def dead_letters_of(
    queue: QueueStats, subscription: SubscriptionStats, forwarded: Counter[str | None] | None = None
) -> DeadLetterShare:
    """A subscription's dead letters. `forwarded` is `forwarded_by_target` of all queues, if those are at hand."""
    most = most_in_dead_letter_queue(queue, subscription)
    by_all = (forwarded or forwarded_by_target([queue]))[queue.dead_letter_queue]
    by_others = max(by_all - (subscription.forwarded or 0), 0)
    least = (queue.dead_letter_queue_depth or 0) - by_others
    return DeadLetterShare(
        messages=subscription.dead + (most or 0),
        is_upper_bound=bool(most and least < most),
        is_partial=most is None,
        needs_attention=bool(subscription.dead or (most and (least > 0 or subscription.recently_dead))),
    )


class _Urgency(NamedTuple):
    """A subscription's sort key. It is compared field by field, so an earlier field outweighs all later ones."""

    lacks_consumer: bool
    is_failing: bool
    has_dead_letters: bool
    is_behind: bool
    is_stalled: bool
    depth: int
    is_used: bool
    is_default: bool


def _urgency(queue: QueueStats, name: str) -> _Urgency:
    subscription = queue.subscriptions[name]
    is_stalled = bool(subscription.ready) and not subscription.settle_rate
    return _Urgency(
        lacks_consumer=is_stalled and not subscription.consumers,
        is_failing=subscription.is_failing,
        has_dead_letters=dead_letters_of(queue, subscription).needs_attention,
        is_behind=is_behind(queue, subscription),
        is_stalled=is_stalled,
        depth=subscription.depth,
        is_used=not subscription.is_unused,
        is_default=name == DEFAULT_SUBSCRIPTION,
    )


def most_urgent(queue: QueueStats) -> str:
    """The name of the subscription that most needs attention."""
    queue = without_unused_backlog(queue)
    return max(queue.subscriptions, key=lambda name: _urgency(queue, name), default=DEFAULT_SUBSCRIPTION)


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
