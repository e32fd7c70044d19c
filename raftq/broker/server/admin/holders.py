"""Finds who has a subscription's messages in flight, in a group that this node leads.

The replicated state knows sessions and leases. Their clients are known only from memory: a session's to the node
that has its connection, and a lease's to the leader that has granted it.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from raftq.base.wire import operations as ops
from raftq.base.wire.client_names import ClientIdentity
from raftq.broker.queue.state.deliveries import Deliveries
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.stored_deliveries import END
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.admin.keys import KeyReader
from raftq.broker.server.stats import lag
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.log.host import Group

LEASE_CLIENT: Final = "an SQS or lease client"  # It has no session, and settles by handle.
_LEASES_VISITED: Final = 4_096
_STORED_SPANS_VISITED: Final = 256


class Holder(NamedTuple):
    """A session, or with `session` 0 a client of leases. `client` is None if this node does not know it."""

    session: int
    client: ClientIdentity | None


class _HeldMessage(NamedTuple):
    offset: int
    delivery: int


def unnamed_consumer(session: int) -> str:
    return f"session {session}" if session else LEASE_CLIENT


class SubscriptionHolders:
    """The holders of one subscription's messages, as of now."""

    def __init__(self, stats: NodeStats, group: Group, subscription: str) -> None:
        self._group = group
        self._name = subscription
        self._owners = stats.session_owners(group.group)
        self._leases = stats.lease_activity

    def name_of(self, partition: Partition, offset: int, session: int) -> str:
        """The client to which a message was delivered under this session; empty if this node does not know it."""
        leases = () if session else partition.subscriptions[self._name].in_flight.leases_in(offset, offset + 1)
        delivery = next((number for _, number in leases), 0)
        client = self._holder(partition, session, delivery).client
        return client.name if client else ""

    def counts(self, partitions: Iterable[Partition]) -> Counter[Holder]:
        """The messages that each has in flight."""
        counts = Counter[Holder]()
        for partition, subscription in self._subscribed(partitions):
            by_session = subscription.in_flight.holders()
            leases = by_session.pop(0, 0)
            for session, messages in by_session.items():
                counts[self._holder(partition, session, 0)] += messages
            for delivery, _ in islice(subscription.in_flight.leases(), _LEASES_VISITED):
                counts[self._holder(partition, 0, delivery)] += 1
            counts[Holder(0, None)] += max(leases - _LEASES_VISITED, 0)
        return +counts

    def oldest(self, partitions: Iterable[Partition], wanted: Iterable[Holder]) -> dict[Holder, ops.OldestHeld]:
        """The message of each of these holders that was published first."""
        candidates: dict[Holder, list[tuple[int, Partition, _HeldMessage]]] = {holder: [] for holder in wanted}
        for partition, subscription in self._subscribed(partitions):
            for holder, message in self._first_messages(partition, subscription.in_flight).items():
                if holder in candidates:
                    age_us = lag.age_us(self._group, partition, message.offset)
                    candidates[holder].append((age_us, partition, message))
        keys = KeyReader(self._group)
        return {
            holder: self._described(keys, *max(found, key=lambda each: each[0]))
            for holder, found in candidates.items()
            if found
        }

    def _subscribed(self, partitions: Iterable[Partition]) -> Iterator[tuple[Partition, Subscription]]:
        return ((each, each.subscriptions[self._name]) for each in partitions if self._name in each.subscriptions)

    def _holder(self, partition: Partition, session: int, delivery: int) -> Holder:
        client = self._owners.get(session) if session else self._leases.holder(partition, delivery)
        return Holder(session, client)

    def _first_messages(self, partition: Partition, deliveries: Deliveries) -> dict[Holder, _HeldMessage]:
        first: dict[Holder, _HeldMessage] = {}

        def note(holder: Holder, message: _HeldMessage) -> None:
            first[holder] = min(first.get(holder, message), message)

        for session, message in _of_sessions(deliveries):
            note(self._holder(partition, session, 0), message)
        for position, (delivery, offset) in enumerate(islice(deliveries.leases(), _LEASES_VISITED + 1)):
            holder = self._holder(partition, 0, delivery) if position < _LEASES_VISITED else Holder(0, None)
            note(holder, _HeldMessage(offset, delivery))
        return first

    def _described(self, keys: KeyReader, age_us: int, partition: Partition, message: _HeldMessage) -> ops.OldestHeld:
        flight = partition.subscriptions[self._name].in_flight.peek(message.delivery, 0, 0)
        assert flight is not None, "a held message has a delivery"
        return {
            "partition": partition.number,
            "offset": message.offset,
            "key": keys.read(partition, message.offset) or None,
            "age_us": age_us,
            "held_us": max(self._group.raft.log_time() - flight.since, 0),
        }


def _of_sessions(deliveries: Deliveries) -> Iterator[tuple[int, _HeldMessage]]:
    """Candidates for each session's first message.

    There can be millions of stored deliveries, so only the lowest offsets and each session's earliest are visited.
    """
    for delivery, flight in deliveries.loose():
        if flight.session and flight.held:
            yield flight.session, _HeldMessage(flight.held[0].start, delivery)
    if (stored := deliveries.stored) is None:
        return
    for delivery, span in islice(stored.overlapping(0, END), _STORED_SPANS_VISITED):
        if (head := deliveries.peek(delivery, 0, 0)) is not None and head.session:
            yield head.session, _HeldMessage(span.start, delivery)
    for session in filter(None, stored.holders):
        for delivery in islice(stored.of_session(session, 0), 1):
            if (whole := deliveries.peek(delivery)) is not None and whole.held:
                yield session, _HeldMessage(whole.held[0].start, delivery)
