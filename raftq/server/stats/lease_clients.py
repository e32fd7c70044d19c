"""Estimates how many lease clients, such as SQS workers, a subscription has.

They have no session, and a gateway serves many of them on one connection. So they are counted by
what they do: each receive whose messages are still in flight is one client, and so is each waiting
receive (`consumers.py`). Between polls they leave no trace, except the time of the last request.
Workers whose polls a gateway serves with one request count as one.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice, takewhile
from typing import Final

from raftq.ids import Micros, QueueId
from raftq.limits import SECOND
from raftq.queue.state.partition import Partition

RECENT_MICROS: Final = 30 * SECOND
"""Longer than SQS's longest poll."""

_SUBSCRIPTIONS_MAX: Final = 100_000
_DELIVERIES_VISITED: Final = 2_000


class LeaseActivity:
    """When this node, as leader, last served a lease request of each subscription."""

    def __init__(self, now: Callable[[], Micros]) -> None:
        self._now = now
        self._last = OrderedDict[tuple[QueueId, str], Micros]()

    def note(self, queue: QueueId, subscription: str) -> None:
        last = self._last
        now = last[queue, subscription] = self._now()
        last.move_to_end((queue, subscription))
        while len(last) > _SUBSCRIPTIONS_MAX or next(iter(last.values())) < now - RECENT_MICROS:
            last.popitem(last=False)

    def is_recent(self, queue: QueueId, subscription: str) -> bool:
        last = self._last.get((queue, subscription))
        return last is not None and self._now() - last < RECENT_MICROS

    def recent_queues(self) -> list[QueueId]:
        since, last = self._now() - RECENT_MICROS, self._last
        return [queue for queue, _ in takewhile(lambda key: last[key] > since, reversed(last))]


def busy_clients(partitions: Iterable[Partition], name: str) -> int:
    """The lease requests of the subscription `name` that still have a message in flight."""
    requests: set[bytes | int] = set()
    for partition in partitions:
        subscription = partition.subscriptions.get(name)
        if subscription is None or not subscription.in_flight or not subscription.lease_requests:
            continue
        starts = {first: request for request, (first, *_) in subscription.lease_requests.items()}
        since = None
        for delivery, flight in islice(subscription.in_flight.heads(), _DELIVERIES_VISITED):
            # A request's deliveries are consecutive and share their time, which stands in for a
            # request id that was forgotten.
            if not flight.session and (delivery in starts or flight.since != since):
                since = flight.since
                requests.add(starts.get(delivery, since))
    return len(requests)
