"""Tracks the consumers that this node serves, for its report to the other nodes.

A connection that requests messages counts as a consumer of that subscription and group until it
closes. It has credit while one of its receives is waiting. A consumer without credit is busy or
stuck. A connection can receive from any number of subscriptions. To bound memory, those that do not exist are
forgotten.

A lease is a delivery that is settled by a handle. Its client, such as an SQS worker, has no session, and a gateway
serves many of them on one connection. So they are counted by what they do: each receive whose messages are still in
flight is one client, and so is each receive without a session, while it waits. Between polls they leave no trace,
except the time of the last request.

A gateway leases for several workers with one request, and gives each a share of the messages. The leader
remembers where the shares begin. The log does not say so, and a new leader counts the request as one client.
Likewise only the leader that has granted a lease knows the name of its client.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Container, Iterable
from itertools import islice, takewhile
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, Micros, QueueId, SessionId
from raftq.base.limits import SECOND
from raftq.base.wire.handshake import ClientIdentity
from raftq.base.wire.requests import Receive
from raftq.broker.presence.status_table import CONSUMERS, EXAMPLES_MAX, Consumer, fact_key
from raftq.broker.queue.consuming.leases import Lease
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext

MISSING_MAX: Final = 64
"""So many subscriptions that this node does not find are kept for a connection, because its replica may lag."""
UNCHECKED_MAX: Final = 4_096
"""Likewise for those of the groups of which it has no replica."""
_WORKERS_MAX: Final = 100_000
"""A gateway's receive may state any 64-bit number, and the sums must still fit into a status report."""

SubscriptionKey = tuple[GroupId, QueueId, str]

RECENT_US: Final = 30 * SECOND
"""Longer than SQS's longest poll."""

_SUBSCRIPTIONS_MAX: Final = 100_000
_DELIVERIES_VISITED: Final = 2_000
_SHARES_MAX: Final = 10_000
_HOLDERS_MAX: Final = 10_000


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
        facts[fact_key(CONSUMERS, *subscription)] = [total, total - len(idle), [list(each) for each in examples]]
    return facts


class _LeaseId(NamedTuple):
    """Identifies a lease."""

    queue: int
    partition: int
    delivery: int


class LeaseActivity:
    """When this node, as leader, last served a lease request of each subscription."""

    def __init__(self, now: Callable[[], Micros]) -> None:
        self._now = now
        self._last = OrderedDict[tuple[QueueId, str], Micros]()
        self._shares = OrderedDict[_LeaseId, None]()
        """The first lease of each share."""
        self._holders = OrderedDict[_LeaseId, ClientIdentity]()

    def note(self, queue: QueueId, subscription: str) -> None:
        last = self._last
        now = last[queue, subscription] = self._now()
        last.move_to_end((queue, subscription))
        while len(last) > _SUBSCRIPTIONS_MAX or next(iter(last.values())) < now - RECENT_US:
            last.popitem(last=False)

    def note_shares(self, queue: QueueId, first_leases: Iterable[Lease]) -> None:
        """Remember the first lease of each share that follows another in its request."""
        for lease in first_leases:
            self._shares[_LeaseId(queue, lease.partition, lease.delivery)] = None
        while len(self._shares) > _SHARES_MAX:
            self._shares.popitem(last=False)

    def note_holder(self, queue: QueueId, leases: Iterable[Lease], client: ClientIdentity) -> None:
        for lease in leases:
            self._holders[_LeaseId(queue, lease.partition, lease.delivery)] = client
        while len(self._holders) > _HOLDERS_MAX:
            self._holders.popitem(last=False)

    def note_ended(self, queue: QueueId, partition: int, delivery: int) -> None:
        """Forget a lease's holder, so that the leases that pass quickly do not displace one that is stuck."""
        self._holders.pop(_LeaseId(queue, partition, delivery), None)

    def holder(self, partition: Partition, delivery: int) -> ClientIdentity | None:
        return self._holders.get(_LeaseId(partition.queue, partition.number, delivery))

    def begins_share(self, partition: Partition, delivery: int) -> bool:
        return _LeaseId(partition.queue, partition.number, delivery) in self._shares

    def is_recent(self, queue: QueueId, subscription: str) -> bool:
        last = self._last.get((queue, subscription))
        return last is not None and self._now() - last < RECENT_US

    def recent_queues(self) -> list[QueueId]:
        since, last = self._now() - RECENT_US, self._last
        return [queue for queue, _ in takewhile(lambda key: last[key] > since, reversed(last))]


def busy_clients(partitions: Iterable[Partition], name: str, activity: LeaseActivity) -> int:
    """The lease requests and shares of the subscription `name` that still have a message in flight."""
    requests: set[bytes | int] = set()
    shares = 0
    for partition in partitions:
        subscription = partition.subscriptions.get(name)
        if subscription is None or not subscription.in_flight or not subscription.lease_requests:
            continue
        starts = {first: request for request, (first, *_) in subscription.lease_requests.items()}
        since = None
        for delivery, flight in islice(subscription.in_flight.heads(), _DELIVERIES_VISITED):
            if flight.session:
                continue
            if activity.begins_share(partition, delivery):
                shares += 1
            elif delivery in starts or flight.since != since:
                # A request's deliveries are consecutive and have the same time, which stands in for a
                # request id that was forgotten.
                requests.add(starts.get(delivery, flight.since))
            since = flight.since
    return len(requests) + shares
