"""Serves `list_consumers`: a subscription's consumers by name, with the messages that they hold.

Each group's leader reports the *holders* in its partitions, who have messages in flight, and each node the clients on
its connections. The replicated state knows sessions and leases. Their clients are known only from memory: a session's
to the node that has its connection, and a lease's to the leader that has granted it. So the names are advisory.

`why` has a shorter list, which 0.9.0 can read too.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, SessionId
from raftq.base.levels import CONSUMER_LISTS
from raftq.base.wire import operations as ops
from raftq.base.wire.handshake import ClientIdentity
from raftq.base.wire.refusals import missing_subscription
from raftq.broker.metadata import Queue
from raftq.broker.queue.moving.guests import origin_of
from raftq.broker.queue.state.deliveries import END, Deliveries
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.broker.server.admin.fair_keys import KeyReader
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats import lag
from raftq.broker.server.stats.hosted_partitions import check_readable, hosted
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Busy
from raftq.log.host import Group

LEASE_CLIENT: Final = "an SQS or lease client"  # It has no session, and settles by handle.
_LEASES_VISITED: Final = 4_096
_STORED_SPANS_VISITED: Final = 256

LISTED_MAX: Final = 1_000
NAMED_IN_WHY_MAX: Final = 100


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


@dataclass
class ConsumerOperations:
    """Handles `list_consumers`, and its parts `group_holders` and `node_consumers`."""

    stats: NodeStats

    @serves(ops.LIST_CONSUMERS)
    async def _list(self, call: ServerCall, fields: ops.OfSubscription) -> ops.ConsumerListing:
        await call.catch_up_on(fields["name"])
        queue, name = call.queue(fields["name"]), fields["subscription"]
        if call.context.metadata.restoring_from(queue) or queue.queue in call.context.metadata.standbys:
            return {"consumers": []}  # It delivers nothing, and its copied sessions are of another cluster.
        parts = await call.cluster.gather([ops.GROUP_HOLDERS(**part, subscription=name) for part in by_group(queue)])
        if not any(part["is_subscribed"] for part in parts):
            raise missing_subscription(queue.name, name)
        holders = [holder for part in parts for holder in part["holders"]]
        nodes = await _name_holders(call, queue, name, holders)
        return {"consumers": _listed(holders, nodes)}

    @serves(ops.GROUP_HOLDERS)
    async def _group_holders(self, call: ServerCall, fields: ops.HoldersInGroup) -> ops.GroupHolders:
        name, numbers = fields["subscription"], fields["partitions"]
        partitions = hosted(call.machine, fields["queue"], numbers)
        if len(partitions) < len(numbers):
            check_readable(call.machine, fields["queue"], numbers)
            raise Busy("a partition is not open in its group yet", retry_after=0.1)
        holders = SubscriptionHolders(self.stats, call.group, name)
        counts = dict(holders.counts(partitions).most_common(LISTED_MAX))
        cluster = call.context.host.identity.cluster
        origins = {origin_of(cluster, each.group): each.group for each in call.metadata.groups()}
        rows: list[ops.GroupHolder] = [
            {
                "session": holder.session,
                "opened_as": _opened_as(call, SessionId(holder.session), origins),
                "client": holder.client,
                "messages": counts[holder],
                "oldest": oldest,
            }
            for holder, oldest in holders.oldest(partitions, counts).items()
        ]
        return {"holders": rows, "is_subscribed": any(name in each.subscriptions for each in partitions)}

    @serves(ops.NODE_CONSUMERS)
    async def _node_consumers(self, _call: ServerCall, fields: ops.GetNodeConsumers) -> ops.NodeConsumers:
        receivers: list[tuple[ops.ClientRow, bool]] = []
        for receiver in self.stats.receivers():
            if (is_waiting := receiver.is_waiting_for(fields["queue"], fields["subscription"])) is not None:
                receivers.append((receiver.client, is_waiting))
        groups = dict.fromkeys(group for group, _ in fields["sessions"])
        owners = {group: self.stats.session_owners(group) for group in groups}
        return {
            "receivers": receivers[:LISTED_MAX],
            "owners": [
                (group, each, owners[group][each]) for group, each in fields["sessions"] if each in owners[group]
            ],
        }


def _opened_as(call: ServerCall, session: SessionId, origins: Mapping[int, GroupId]) -> tuple[GroupId, int] | None:
    """The group and session that the client knows; None for leases, and for a guest from another cluster."""
    if (guest := call.machine.guest_identity(session)) is None:
        return (call.group.group, session) if session else None
    return (origins[guest.origin], guest.session) if guest.origin in origins else None


async def _name_holders(
    call: ServerCall, queue: Queue, subscription: str, holders: list[ops.GroupHolder]
) -> list[ops.NodeConsumers]:
    """Ask the reachable nodes, and set the `client` of the holders whose leaders do not have their connections."""
    unnamed = [(holder, each) for holder in holders if not holder["client"] and (each := holder["opened_as"])]
    request = ops.NODE_CONSUMERS(queue=queue.queue, subscription=subscription, sessions=[each for _, each in unnamed])
    replies = await call.cluster.responding([call.context.config.name, *call.context.host.links.up()], request)
    owners = {(group, session): client for reply in replies.values() for group, session, client in reply["owners"]}
    for holder, (group, session) in unnamed:
        holder["client"] = owners.get((group, session))
    return list(replies.values())


def _listed(holders: Iterable[ops.GroupHolder], nodes: Iterable[ops.NodeConsumers]) -> list[ops.ListedConsumer]:
    """One row for each client, whatever number of connections and sessions it has."""
    rows: dict[ClientIdentity, ops.ListedConsumer] = {}

    def row_of(client: ops.ClientRow) -> ops.ListedConsumer:
        identity = ClientIdentity(*client)
        empty = ops.ListedConsumer(
            name=identity.name, process=identity.process, in_flight=0, is_waiting=False, oldest=None
        )
        return rows.setdefault(identity, empty)

    for holder in sorted(holders, key=lambda each: -each["oldest"]["age_us"]):
        row = row_of(holder["client"] or (unnamed_consumer(holder["session"]), "", 0))
        row["in_flight"] += holder["messages"]
        row["oldest"] = row["oldest"] or holder["oldest"]
    for node in nodes:
        for client, is_waiting in node["receivers"]:
            row_of(client)["is_waiting"] |= is_waiting
    return sorted(rows.values(), key=lambda row: (-row["in_flight"], row["name"], row["process"]))[:LISTED_MAX]


# --- For `why` ------------------------------------------------------------------------------------


async def session_names(
    call: ServerCall, queue: Queue, subscription: str, parts: Mapping[GroupId, ops.GroupPart]
) -> dict[tuple[int, int], str]:
    """Name the holders, by group and session, if the groups' own `parts` lack a name and all nodes can be asked."""
    if not CONSUMER_LISTS.at(call.context.host.identity.level):
        return {}
    rows = (row for part in parts.values() for row in part.get("consumers", ()))
    if all(name or not session for name, session, _ in rows):
        return {}
    asked = [ops.GROUP_HOLDERS(**part, subscription=subscription) for part in by_group(queue) if part["group"] in parts]
    replies = zip(parts, await call.cluster.each(asked), strict=True)
    found = [(group, holder) for group, reply in replies if isinstance(reply, dict) for holder in reply["holders"]]
    await _name_holders(call, queue, subscription, [holder for _, holder in found])
    return {
        (group, holder["session"]): ClientIdentity(*holder["client"]).name
        for group, holder in found
        if holder["client"] and holder["session"]
    }


def consumers_in_group(in_flight: Counter[Holder], receivers: Iterable[str]) -> list[ops.ConsumerRow]:
    """List the consumers that one group's leader knows. `receivers` are its clients that requested messages."""
    rows = [(client.name if client else "", session, count) for (session, client), count in in_flight.most_common()]
    others = set(receivers) - {name for name, _, _ in rows}
    rows += [(name, 0, 0) for name in sorted(others)]
    return rows[:NAMED_IN_WHY_MAX]


def joined_consumers(
    parts: Mapping[GroupId, ops.GroupPart], reported: Mapping[tuple[int, int], str]
) -> list[ops.NamedConsumer]:
    """The consumers of all groups, by their number of unacknowledged messages.

    `reported` has the names of consumers that reach a leader indirectly, by group and session.
    """
    in_flight = Counter(dict.fromkeys(reported.values(), 0))
    for group, part in parts.items():
        for name, session, messages in part.get("consumers", ()):
            unnamed = unnamed_consumer(session)
            in_flight[name or reported.get((group, session), unnamed)] += messages
    names = sorted(in_flight, key=lambda name: (-in_flight[name], name))
    return [{"consumer": name, "messages": in_flight[name]} for name in names[:NAMED_IN_WHY_MAX]]
