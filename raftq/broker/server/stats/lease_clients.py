"""Estimates how many lease clients, such as SQS workers, a subscription has.

A lease is a delivery that is settled by a handle. Its client has no session, and a gateway serves many of
them on one connection. So they are counted by what they do: each receive whose messages are still in flight
is one client, and so is each waiting receive (`consumers.py`). Between polls they leave no trace, except the
time of the last request.

A gateway leases for several workers with one request, and gives each a share of the messages. The leader
remembers where the shares begin. The log does not say so, and a new leader counts the request as one client.
Likewise only the leader that has granted a lease knows the name of its client.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice, takewhile
from typing import Final, NamedTuple

from raftq.base.ids import Micros, QueueId
from raftq.base.limits import SECOND
from raftq.base.wire.client_names import ClientIdentity
from raftq.broker.queue.consuming.leases import Lease
from raftq.broker.queue.state.partition import Partition

RECENT_US: Final = 30 * SECOND
"""Longer than SQS's longest poll."""

_SUBSCRIPTIONS_MAX: Final = 100_000
_DELIVERIES_VISITED: Final = 2_000
_SHARES_MAX: Final = 10_000
_HOLDERS_MAX: Final = 10_000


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
