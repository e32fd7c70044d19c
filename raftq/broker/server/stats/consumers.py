"""Tracks the consumers on this node's client connections, for its report to the other nodes.

A connection that requests messages counts as a consumer of that subscription and group until it
closes. It has credit while one of its receives is waiting. A consumer without credit is busy or
stuck. To bound memory, only a connection's last `SUBSCRIPTIONS_MAX` subscriptions are tracked.

A connection that waits for messages without a session serves clients that settle by handle (leases), such as
the SQS workers behind a gateway. Each of its waiting receives counts for those workers, and only while it waits.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, Micros, QueueId, SessionId
from raftq.base.wire.requests import Receive
from raftq.broker.presence.facts import CONSUMERS, EXAMPLES_MAX, Consumer, key

SUBSCRIPTIONS_MAX: Final = 64
_WORKERS_MAX: Final = 100_000
"""A gateway's receive may state any 64-bit number, and the sums must still fit into a status report."""

SubscriptionKey = tuple[GroupId, QueueId, str]


def consumers_behind(receive: Receive) -> int:
    """How many consumers a waiting receive stands for. A gateway sends one for many workers."""
    if receive.session or not receive.number:
        return 1
    return min(receive.number, _WORKERS_MAX)


class _LeasePoll(NamedTuple):
    subscription: SubscriptionKey
    workers: int


class _ReceiveActivity:
    """One connection's receives from one subscription."""

    __slots__ = ("asked_at", "session", "waiting")

    def __init__(self) -> None:
        self.asked_at = Micros(0)
        self.session = SessionId(0)
        self.waiting = 0


class ConsumerActivity:
    """The subscriptions that one connection receives from."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._subscriptions: dict[SubscriptionKey, _ReceiveActivity] = {}
        self._waiting: dict[int, SubscriptionKey] = {}
        self._lease_polls: dict[int, _LeasePoll] = {}

    def requested(self, stream: int, receive: Receive, now: Micros, *, is_waiting: bool) -> None:
        """Record a receive that was served at once or is waiting. `now` is the wall clock."""
        subscription = (receive.group, receive.queue, receive.subscription)
        if not receive.session and subscription not in self._subscriptions:
            if is_waiting:
                self._lease_polls[stream] = _LeasePoll(subscription, consumers_behind(receive))
            return
        activity = self._subscriptions.pop(subscription, None) or _ReceiveActivity()
        self._subscriptions[subscription] = activity
        if len(self._subscriptions) > SUBSCRIPTIONS_MAX:
            del self._subscriptions[next(iter(self._subscriptions))]
        activity.asked_at = now
        activity.session = receive.session or activity.session
        if is_waiting:
            activity.waiting += 1
            self._waiting[stream] = subscription

    def answered(self, stream: int) -> None:
        if stream in self._lease_polls:
            del self._lease_polls[stream]
            return
        subscription = self._waiting.pop(stream, None)
        activity = self._subscriptions.get(subscription) if subscription is not None else None
        if activity is not None:
            activity.waiting -= 1

    def consumers(self) -> Iterable[tuple[SubscriptionKey, Consumer, bool]]:
        """Each subscription with the consumer's details, and whether it has credit."""
        for subscription, activity in self._subscriptions.items():
            # The time of a waiting consumer would cause a new report with each poll.
            asked_at = 0 if activity.waiting else activity.asked_at
            consumer = Consumer(self.name, activity.session, asked_at)
            yield subscription, consumer, bool(activity.waiting)

    def receives_from(self, subscription: SubscriptionKey) -> bool:
        is_polling = any(poll.subscription == subscription for poll in self.lease_polls())
        return is_polling or subscription in self._subscriptions

    def lease_polls(self) -> Iterable[_LeasePoll]:
        return self._lease_polls.values()


def facts_of(receivers: Iterable[ConsumerActivity], led: Container[GroupId]) -> dict[str, list[object]]:
    """The consumer entries of this node's report to the others. `led` has the groups that it leads."""
    idle = defaultdict[SubscriptionKey, list[Consumer]](list)
    forwarded = defaultdict[SubscriptionKey, list[Consumer]](list)
    totals = Counter[SubscriptionKey]()
    for receiver in receivers:
        for subscription, consumer, has_credit in receiver.consumers():
            group, _, _ = subscription
            totals[subscription] += 1
            if not has_credit:
                idle[subscription].append(consumer)
            elif group not in led:
                forwarded[subscription].append(consumer)
        for poll in receiver.lease_polls():
            totals[poll.subscription] += poll.workers
    facts: dict[str, list[object]] = {}
    for subscription, total in totals.items():
        waiting = total - len(idle[subscription])
        examples = (idle[subscription] + forwarded[subscription])[:EXAMPLES_MAX]
        facts[key(CONSUMERS, *subscription)] = [total, waiting, [list(each) for each in examples]]
    return facts
