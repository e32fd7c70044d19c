"""Finishes a forced recovery: offers the replicas that were recovered on this node to the metadata group.

After a group has lost its quorum, an operator runs `raftq cluster recover` on a stopped node with a surviving
replica. That replica does not run until the metadata group has accepted it. The node first
asks all others for their replicas of the group (`replica_search.py`):

    the group works without it        it is moved aside, and the node gets a new replica
    a running node has a newer log    that node recovers its replica instead
    otherwise                         it is offered

Group 0 refuses it while the group has members that its log does not know (`broker/metadata/recoveries.py`).
The offer then stands until those members are replaced or removed, or the group works again.
"""

from typing import Final

from raftq.base.ids import METADATA_GROUP, GroupId, ReplicaId
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Group, GroupRecovered, MetadataMachine
from raftq.broker.metadata.recoveries import unpromoted
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.members import Report
from raftq.broker.server.controller.replica_search import FoundReplica, ReplicaFindings, ReplicaSearch
from raftq.broker.server.replicas.manifest import ManifestEntry
from raftq.broker.server.replicas.store import ReplicaStore
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import Busy, InvalidArgument

SEARCH_PAUSE_US: Final = SECOND // 2
CONNECT_US: Final = 3 * SECOND
"""How long a node that has just started waits for the other replicas of the group to respond."""


class RecoveryOffers:
    """Decides what becomes of each replica that was recovered on this node. The reconciler calls it."""

    def __init__(self, context: NodeContext, calls: NodeCalls, store: ReplicaStore, search: ReplicaSearch) -> None:
        self._context = context
        self._calls = calls
        self._store = store
        self._search = search
        self._search_at: int | None = 0
        """When the next search may start; None while one runs."""
        self._findings: tuple[list[GroupId], ReplicaFindings] | None = None
        self._waiting_since: dict[GroupId, int] = {}
        self._refused: set[tuple[str, GroupId]] = set()
        """Nodes whose newer log cannot be recovered."""

    def advance(self, machine: MetadataMachine, report: Report) -> bool:
        """Take the next step for each recovered replica; whether one still waits. Raises: OSError."""
        store = self._store
        store.finish_recovery()
        offers = store.recovered()
        if METADATA_GROUP in offers and self._offer_metadata(machine, offers, report):
            return True
        for group, entry in offers.items():
            record = machine.group(group)
            if group and record is not None and entry.replica in record.nodes:
                store.accept(group)
        offers = {group: entry for group, entry in store.recovered().items() if group}
        if not offers:
            self._findings = None
            self._waiting_since.clear()
            store.end_rejoin()  # If the directory was brought back with `--rejoin`.
        elif self._is_current():
            groups, findings = self._searched(list(offers))
            for group in groups:
                if group in offers:
                    self._decide(machine, group, offers[group], findings, report)
        return bool(offers)

    def _is_current(self) -> bool:
        """Whether this node's metadata are recent enough to say that an offer is still open."""
        group = self._context.host.groups.get(METADATA_GROUP)
        return group is not None and group.lag.progress(group) is None

    def _searched(self, groups: list[GroupId]) -> tuple[list[GroupId], ReplicaFindings]:
        """The groups that have new findings, and those findings. Starts a search when one is due."""
        nothing = ReplicaFindings([], [], {})
        is_due = self._search_at is not None and self._search_at <= self._context.now()
        if is_due and self._findings is None:
            self._search_at = None
            self._calls.spawn(self._run_search(groups))
        found, self._findings = self._findings, None
        return found or ([], nothing)

    async def _run_search(self, groups: list[GroupId]) -> None:
        self._findings = groups, await self._search.run(groups)
        self._search_at = self._context.now() + SEARCH_PAUSE_US

    def _offer_metadata(self, machine: MetadataMachine, offers: dict[GroupId, ManifestEntry], report: Report) -> bool:
        """Report a recovery of group 0; whether that was still due."""
        entry, record = offers[METADATA_GROUP], machine.group(METADATA_GROUP)
        own = record.replica_on(self._context.config.name) if record is not None else None
        if own is not None and own.replica >= entry.replica:
            return False
        self._offer(METADATA_GROUP, entry, entry.former, report)
        return True

    def _decide(
        self, machine: MetadataMachine, group: GroupId, entry: ManifestEntry, findings: ReplicaFindings, report: Report
    ) -> None:
        store, record = self._store, machine.group(group)
        if record is None or not store.may_offer(group):
            store.discard(group, machine)
            return
        # The replicas that are no evidence that the group has gone on: the recovered log's members, replacements
        # that do not vote yet, and those that were given up.
        former = tuple(dict.fromkeys((*entry.former, *unpromoted(record), *self._removed(machine, record))))
        newer = machine.newer_replicas(group, former)
        if findings.is_led(group) and findings.has_quorum(group):  # The group works without it.
            store.note_void(group, newer or record.created)  # Reports the recovery as invalid.
            store.discard(group, machine)
        elif findings.is_led(group) or findings.has_quorum(group) or self._awaits(record, findings):
            return
        elif better := self._better(group, findings):
            self._delegate(better)
        elif newer:
            store.note_void(group, newer)
        elif not _is_usable(machine, record, self._context.config.name, entry.replica):
            # The id was chosen offline, without knowing those of other nodes' recoveries.
            store.recover(group, above=machine.next_replica)
        else:
            self._offer(group, entry, former, report)

    def _removed(self, machine: MetadataMachine, record: Group) -> list[ReplicaId]:
        """The replicas of nodes that are down and being removed. The operator has given them up."""
        up = {self._context.config.name, *self._context.host.links.up()}
        lost = {node.name for node in machine.nodes() if node.departure == "remove"} - up
        return [replica for replica in record.created if record.nodes[replica] in lost]

    def _awaits(self, record: Group, findings: ReplicaFindings) -> bool:
        """Whether a replica that has not responded may be about to."""
        context, now = self._context, self._context.now()
        responded = {context.config.name, *(copy.node for copy in findings.of(record.group))}
        is_missing = any(record.nodes[replica] not in responded for replica in record.created)
        waited = now - self._waiting_since.setdefault(record.group, now)
        is_early = waited < context.host.delays.stretch(CONNECT_US)
        return bool(findings.nodes) and is_missing and is_early

    def _better(self, group: GroupId, findings: ReplicaFindings) -> FoundReplica | None:
        own = self._store.offered_position(group) or (0, 0)
        newer = [
            copy
            for copy in findings.of(group)
            if copy.is_intact and copy.position > own and (copy.node, group) not in self._refused
        ]
        return max(newer, key=lambda copy: (copy.position, copy.node), default=None)

    def _delegate(self, copy: FoundReplica) -> None:
        def answered(reply: object) -> None:
            if isinstance(reply, InvalidArgument):
                self._refused.add((copy.node, copy.group))

        if copy.state == "running":
            fields = ops.RECOVER_REPLICA(group=copy.group, replica=copy.replica)
            self._calls.send(fields, answered, node=copy.node)

    @serves(ops.RECOVER_REPLICA)
    async def _recover_replica(self, _call: ServerCall, fields: ops.Recover) -> ops.Empty:
        """Recover this node's replica, because an operator has recovered an older one of its group elsewhere."""
        host, machine = self._context.host, self._context.metadata.machine
        running = host.groups.get(fields["group"])
        if machine is None or running is None or running.replica != fields["replica"]:
            raise Busy(f"that replica of group {fields['group']} does not run here")
        if running.leading:
            raise Busy(f"group {running.group} has a leader")
        if self._store.is_busy:
            raise Busy("this node is creating a replica")
        host.remove_group(running.group)
        self._store.recover(running.group, above=machine.next_replica)
        return {}

    def _offer(self, group: GroupId, entry: ManifestEntry, former: tuple[ReplicaId, ...], report: Report) -> None:
        identity = self._context.host.identity
        command = GroupRecovered(
            group=group,
            replica=entry.replica,
            node=identity.name,
            incarnation=identity.incarnation,
            former=former,
            highest=max(each.replica for each in self._store.recovered().values()),
        )
        report(("recovered", group, entry.replica), command)


def _is_usable(machine: MetadataMachine, record: Group, node: str, replica: ReplicaId) -> bool:
    """Whether group 0 accepts this id for a recovered replica."""
    is_listed = record.replica_on(node) or record.departing_from(node)
    lowest = max(record.nodes) + 1 if is_listed else machine.next_replica
    return replica >= lowest and not any(replica in group.nodes for group in machine.groups())
