"""Tracks the consumers on this node's client connections, for its report to the other nodes.

A connection that requests messages counts as a consumer of that subscription and group until it
closes. It has credit while one of its receives is waiting. A consumer without credit is busy or
stuck. A connection can receive from any number of subscriptions. To bound memory, those that do not exist are
forgotten.

A connection that waits for messages without a session serves clients that settle by handle (leases), such as
the SQS workers behind a gateway. Each of its waiting receives counts for those workers, and only while it waits.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, Micros, QueueId, SessionId
from raftq.base.wire.client_names import ClientIdentity
from raftq.base.wire.requests import Receive
from raftq.broker.presence.facts import CONSUMERS, EXAMPLES_MAX, Consumer, key
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.context import NodeContext

MISSING_MAX: Final = 64
"""So many subscriptions that this node does not find are kept for a connection, because its replica may lag."""
UNCHECKED_MAX: Final = 4_096
"""Likewise for those of the groups of which it has no replica."""
_WORKERS_MAX: Final = 100_000
"""A gateway's receive may state any 64-bit number, and the sums must still fit into a status report."""

SubscriptionKey = tuple[GroupId, QueueId, str]


def consumers_behind(receive: Receive) -> int:
    """How many consumers a waiting receive stands for. A gateway sends one for many workers."""
    if receive.session or not receive.number:
        return 1
    return min(receive.number, _WORKERS_MAX)


def subscription_exists(context: NodeContext, subscription: SubscriptionKey) -> bool | None:
    """Whether this node finds the subscription; None if it has no replica in which to look."""
    number, queue, name = subscription
    if context.metadata.name_of(queue) is None:
        return False
    group = context.host.groups.get(number)
    if group is None or not isinstance(group.machine, QueueMachine):
        return None
    return any(name in partition.subscriptions for partition in group.machine.partitions_of(queue))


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

    def __init__(self, client: ClientIdentity, exists: Callable[[SubscriptionKey], bool | None]) -> None:
        self.client = client
        self._exists = exists
        self._sweep_above = 0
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
        activity.asked_at = now
        activity.session = receive.session or activity.session
        if is_waiting:
            activity.waiting += 1
            self._waiting[stream] = subscription
        if len(self._subscriptions) > max(self._sweep_above, MISSING_MAX):
            self._sweep()

    def _sweep(self) -> None:
        found = {each: self._exists(each) for each, activity in self._subscriptions.items() if not activity.waiting}
        missing = [each for each, exists in found.items() if exists is False]
        unchecked = [each for each, exists in found.items() if exists is None]
        for subscription in (*missing[:-MISSING_MAX], *unchecked[:-UNCHECKED_MAX]):
            del self._subscriptions[subscription]
        # Waiting for some growth keeps the cost for each new subscription constant.
        self._sweep_above = len(self._subscriptions) * 9 // 8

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
            consumer = Consumer(self.client.name, activity.session, asked_at)
            yield subscription, consumer, bool(activity.waiting)

    def receives_from(self, subscription: SubscriptionKey) -> bool:
        is_polling = any(poll.subscription == subscription for poll in self.lease_polls())
        return is_polling or subscription in self._subscriptions

    def is_waiting_for(self, queue: QueueId, name: str) -> bool | None:
        """Whether a receive from the subscription waits in some group; None if this is no consumer of it."""
        waits = [bool(activity.waiting) for each, activity in self._subscriptions.items() if each[1:] == (queue, name)]
        waits += [True for poll in self.lease_polls() if poll.subscription[1:] == (queue, name)]
        return any(waits) if waits else None

    def lease_polls(self) -> Iterable[_LeasePoll]:
        return self._lease_polls.values()


def facts_of(receivers: Iterable[ConsumerActivity], led: Container[GroupId]) -> dict[str, list[object]]:
    """The consumer entries of this node's report to the others. `led` has the groups that it leads.

    Those of other groups come first, because only this report tells their leaders of them.
    """
    clients = defaultdict[SubscriptionKey, dict[object, tuple[Consumer, bool]]](dict)
    workers = Counter[SubscriptionKey]()
    for receiver in receivers:
        # A client with many long polls spreads them over several connections.
        client = receiver.client if receiver.client.serial else receiver
        for subscription, consumer, has_credit in receiver.consumers():
            if has_credit or client not in clients[subscription]:
                clients[subscription][client] = consumer, has_credit
        for poll in receiver.lease_polls():
            workers[poll.subscription] += poll.workers
    facts: dict[str, list[object]] = {}
    for subscription in sorted(dict.fromkeys([*clients, *workers]), key=lambda each: each[0] in led):
        found = clients[subscription].values()
        idle = [consumer for consumer, has_credit in found if not has_credit]
        forwarded = [] if subscription[0] in led else [consumer for consumer, has_credit in found if has_credit]
        total = len(found) + workers[subscription]
        examples = (idle + forwarded)[:EXAMPLES_MAX]
        facts[key(CONSUMERS, *subscription)] = [total, total - len(idle), [list(each) for each in examples]]
    return facts
