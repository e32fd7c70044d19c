"""Serves `list_consumers`: a subscription's consumers by name, with the messages that they hold.

Each group's leader reports the holders in its partitions (`holders.py`), and each node the clients on its
connections. Nothing stores the names, so they are advisory. `why` has a shorter list, which 0.9.0 can read too.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from raftq.base.ids import GroupId, SessionId
from raftq.base.levels import CONSUMER_LISTS
from raftq.base.wire import operations as ops
from raftq.base.wire.client_names import ClientIdentity
from raftq.base.wire.refusals import missing_subscription
from raftq.broker.metadata import Queue
from raftq.broker.queue.moving.guests import origin_of
from raftq.broker.server.admin.holders import Holder, SubscriptionHolders, unnamed_consumer
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.fan_out import by_group
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.stats.hosted import check_readable, hosted
from raftq.broker.server.stats.node_stats import NodeStats
from raftq.errors import Busy

LISTED_MAX: Final = 1_000
NAMED_IN_WHY_MAX: Final = 100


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
