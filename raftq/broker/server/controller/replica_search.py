"""Asks every connected node which replicas of some groups it has, and how far their logs reach.

After a loss of quorum the metadata cannot tell that. Forced recovery (`forced_recovery.py`), abandoning a group and the
repair of partitions decide by these reports.
"""

from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from raftq.base.ids import NOBODY, GroupId, QueueId, ReplicaId
from raftq.base.queue_options import SubscriptionSpec
from raftq.base.wire import operations as ops
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.state.partition import Partition
from raftq.broker.server.context import NodeContext
from raftq.broker.server.replicas.inspection import stored_copies
from raftq.broker.server.replicas.replica_store import ReplicaStore
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ServerCall
from raftq.broker.server.subscriptions.subscription_copies import confirmed
from raftq.log.host import Group


class FoundReplica(NamedTuple):
    """One node's replica of a group, running or only on disk."""

    node: str
    group: GroupId
    state: str
    """"running", "offered" (recovered and not accepted yet), or the name of a closed directory."""
    last_term: int
    last_index: int
    replica: ReplicaId = NOBODY
    is_intact: bool = False
    can_vote: bool = False
    leads: bool = False
    voters: Collection[ReplicaId] = ()
    outgoing: Collection[ReplicaId] = ()
    """The old voters, during joint consensus."""

    @property
    def position(self) -> tuple[int, int]:
        return self.last_term, self.last_index


class ReplicaFindings(NamedTuple):
    """What the nodes have reported in one search."""

    nodes: list[str]
    """The nodes that responded, including this one."""
    copies: list[FoundReplica]
    subscriptions: dict[QueueId, list[SubscriptionSpec]]
    """Each requested queue's subscriptions, as the leaders know them."""

    def of(self, group: GroupId) -> list[FoundReplica]:
        return [copy for copy in self.copies if copy.group == group]

    def is_led(self, group: GroupId) -> bool:
        return any(copy.leads for copy in self.of(group))

    def has_quorum(self, group: GroupId) -> bool:
        """Whether the running replicas can elect a leader."""
        running = [copy for copy in self.of(group) if copy.voters]
        if not running:
            return False
        newest = max(running, key=lambda copy: copy.position)
        able = {copy.replica for copy in running if copy.can_vote}
        sides = (side for side in (newest.voters, newest.outgoing) if side)
        is_electable = any(copy.can_vote and copy.is_intact for copy in running)
        return is_electable and all(2 * len(able.intersection(s)) > len(s) for s in sides)


class ReplicaSearch:
    """Runs a search, and responds to those of other nodes (the internal operation `survey_replicas`)."""

    def __init__(self, context: NodeContext, calls: NodeCalls, store: ReplicaStore) -> None:
        self._context = context
        self._calls = calls
        self._store = store

    async def run(
        self, groups: Collection[GroupId], *, queues: Collection[QueueId] = (), closed: bool = False
    ) -> ReplicaFindings:
        """Query all nodes. With `closed`, they also read directories that no replica runs from."""
        fields: ops.GetCopies = {"groups": list(groups), "queues": list(queues), "closed": closed}
        replies = {self._context.config.name: self._response(fields)}
        peers = sorted(self._context.host.links.up())
        replies |= await self._calls.responding(peers, ops.SURVEY_REPLICAS(**fields))
        found = ReplicaFindings(list(replies), [], {})
        for node, reply in replies.items():
            found.copies.extend(FoundReplica(node, *row) for row in reply["copies"])
            for queue, *spec in reply["subscriptions"]:
                found.subscriptions.setdefault(queue, []).append(SubscriptionSpec.of_row(spec))
        return found

    @serves(ops.SURVEY_REPLICAS)
    async def _survey_replicas(self, _call: ServerCall, fields: ops.GetCopies) -> ops.Surveyed:
        return self._response(fields)

    def _response(self, fields: ops.GetCopies) -> ops.Surveyed:
        copies = [copy for group in fields["groups"] for copy in self._copies(group, closed=fields["closed"])]
        running = self._context.host.groups
        machines = [running[copy.group].machine for copy in copies if copy.leads]
        subscriptions: list[Any] = [
            (queue, *spec.row())
            for machine in machines
            if isinstance(machine, QueueMachine)
            for queue in fields["queues"]
            # Not those being created or deleted.
            for spec in confirmed(_partitions(machine, queue))
        ]
        return {"copies": [copy[1:] for copy in copies], "subscriptions": subscriptions}

    def _copies(self, group: GroupId, *, closed: bool) -> Iterator[FoundReplica]:
        running = self._context.host.groups.get(group)
        offered = self._store.offered_position(group)
        if running is not None:
            yield _running(running)
        elif offered is not None:
            yield FoundReplica("", group, "offered", *offered, is_intact=True)
        if closed:
            is_open = running is not None or offered is not None
            disk = self._context.environment.disk
            for name, last_index in stored_copies(disk, group, aside_only=is_open):
                yield FoundReplica("", group, name, 0, last_index)


def _partitions(machine: QueueMachine, queue: QueueId) -> list[Partition]:
    """The queue's partitions in the group, also those that a move has fenced."""
    exports = (machine.transits[queue, number].export for number in machine.away(queue))
    return [*machine.partitions_of(queue), *(export.partition for export in exports if export is not None)]


def _running(group: Group) -> FoundReplica:
    log, membership = group.log, group.raft.membership
    return FoundReplica(
        "",
        group.group,
        "running",
        log.term(log.last_index) or 0,
        log.last_index,
        group.replica,
        # Kept files store the messages that are still needed from truncated entries. Holes are lost entries.
        is_intact=log.kept.is_complete and not (log.holes or group.quarantined),
        can_vote=group.raft.may_vote and not group.quarantined,
        leads=group.leading,
        voters=membership.voters,
        outgoing=membership.outgoing,
    )
