"""Keeps this node's member list current, and replaces lost replicas in the groups it leads.

The metadata, which Raft group 0 stores, give each node's incarnation (the identity of its data directory) and
each group's replicas. Every node follows them: it accepts links from those incarnations and routes to new
replicas. A leader does so before it adds a replica, because it sends to it at once. Messages that other
nodes cannot route yet are resent.

The local metadata may lag, especially after a restart, and list members that were replaced long
ago. Replica ids only rise, so metadata whose highest id in group 0 is below the one stored in this
node's identity are stale, and ignored. The stored members also carry their
metadata version (`log/host/roster.py`).

The lag can be permanent: a node that was down while another was replaced rejects the new
incarnation, and if that one leads group 0, no update arrives. So a node that rejects an incarnation
of its own cluster requests the member list from all linked nodes, and adopts any newer one.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import cast

from raftq.base.ids import METADATA_GROUP, NodeIncarnation, ReplicaId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import Command, MetadataMachine, ReplicaLost, ReplicasLeft
from raftq.broker.metadata.commands import RelocateCluster
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller.legacy import member_lists
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.log.host import Group, Identity, Member
from raftq.log.host.changes import advance, route
from raftq.log.host.roster import encode_roster, with_roster

_log = logger("raftq.server")

Report = Callable[[object, Command], None]
"""Proposes a command to group 0, unless one with the same key is in flight."""


class MembershipController:
    """Applies the metadata's members to this node's links and Raft configurations. The reconciler calls it."""

    def __init__(self, context: NodeContext, calls: NodeCalls) -> None:
        self._context = context
        self._calls = calls
        self._query_at = 0

    def follow(self, machine: MetadataMachine) -> None:
        """Update links and routes from the metadata. Raises: OSError."""
        host = self._context.host
        self._follow_nodes(machine)
        up = host.links.up()
        for number, group in host.groups.items():
            known = machine.group(number)
            if known is not None:
                route(group, known.nodes, up)

    def _follow_nodes(self, machine: MetadataMachine) -> None:
        host = self._context.host
        if member_lists.is_unversioned(machine):
            member_lists.adopt(host, *_members(machine))
        elif (identity := self.current(machine)) is not host.identity:
            host.change_members(identity)
        # `roster_version` is the metadata version of the stored members; 0 until they first change.
        group = host.groups.get(METADATA_GROUP)
        is_leaderless = host.identity.roster_version and not (group and group.leader_node)
        if is_leaderless or host.links.may_be_behind():
            self.query_peers()

    def query_peers(self) -> None:
        """Request the member list from all linked nodes, at most twice a second."""
        host, now = self._context.host, self._context.now()
        if now >= self._query_at:
            self._query_at = now + SECOND // 2
            for node in host.links.up():
                self._calls.send(ops.MEMBERS(), self._members_received, node=node)

    def current(self, machine: MetadataMachine) -> Identity:
        """This node's identity with the members of the metadata, if those are newer."""
        identity = self._context.host.identity
        kept, (replicas, _) = identity.metadata_replicas(), _members(machine)
        if machine.version <= identity.roster_version or machine.next_replica <= max(kept):
            return identity
        removed = tuple(each.incarnation for each in machine.removed_nodes())
        if identity.incarnation in removed:
            return replace(identity, removed=removed)
        stored = {member.name: (member.host, member.port) for member in identity.members}
        listed = {n.name: (n.peer_host, n.peer_port) for n in machine.nodes() if n.peer_host}
        # Until group 0 has recorded `raftq cluster relocate`, it lists the original cluster's addresses.
        stored = listed | stored if unreported_relocation(identity, machine) else stored | listed
        members = tuple(
            Member(node.name, *stored[node.name], node.incarnation)
            for node in machine.nodes()
            if node.is_member and node.name in stored
        )
        # After a forced recovery the metadata do not know this node's replica at first.
        is_listed = identity.metadata_replica() in replicas
        if not is_listed or (members, replicas, removed) == (identity.members, kept, identity.removed):
            return identity
        changed = identity.with_members(members, tuple(replicas.items()))
        return replace(changed, removed=removed, roster_version=machine.version)

    def learn(self, roster: ops.Roster) -> None:
        """Adopt another node's member list if it is newer. Raises: OSError."""
        host = self._context.host
        if roster["roster_version"] > host.identity.roster_version:
            host.change_members(with_roster(host.identity, roster))
            if group := host.groups.get(METADATA_GROUP):
                route(group, host.identity.metadata_replicas(), host.links.up())

    # --- Member lists from peers ----------------------------------------------------------------

    @serves(ops.MEMBERS)
    async def _list_members(self, _call: ServerCall, _fields: ops.Empty) -> ops.Members:
        machine = self._context.metadata.machine
        replicas, incarnations = _members(machine) if machine is not None else ({}, {})
        identity = self._context.host.identity
        if machine is not None and not member_lists.is_unversioned(machine):
            identity = self.current(machine)
        if identity.roster_version:
            return cast("ops.Members", encode_roster(identity))
        return {"replicas": list(replicas.items()), "incarnations": list(incarnations.items())}

    def _members_received(self, reply: ops.Members | WireError) -> None:
        if isinstance(reply, WireError) or self._context.stopped:
            return
        try:
            if "roster_version" in reply:
                self.learn(reply)
            else:
                member_lists.learn(self._context.host, reply)
        except OSError as error:
            _log.error("cannot store the members", error=str(error))

    def change(self, machine: MetadataMachine, group: Group, report: Report) -> bool:
        """Advance a replica replacement in a group that this node leads; returns whether one runs."""
        if group.group == METADATA_GROUP and (
            relocation := unreported_relocation(self._context.host.identity, machine)
        ):
            report("relocation", relocation)
        work = machine.work_for_members(group.group)
        if not work.leaving:
            return False
        progress = advance(
            group,
            joining={replica.replica: replica.node for replica in work.joining},
            leaving={replica.replica: replica.node for replica in work.leaving},
        )
        for replica in work.joining:
            if replica.replica in progress.unusable:
                lost = ReplicaLost(group=group.group, replica=replica.replica, incarnation=replica.incarnation)
                report(("lost", group.group, replica.replica), lost)
        if progress.left:
            left = ReplicasLeft(group=group.group, replicas=progress.left)
            report(("left", group.group, progress.left), left)
        return True


def unreported_relocation(identity: Identity, machine: MetadataMachine) -> RelocateCluster | None:
    """The command that reports `raftq cluster relocate` to group 0, unless it has been applied."""
    relocation = identity.relocation
    if relocation is None or machine.relocation == (cluster := f"{relocation.cluster:032x}"):
        return None
    addresses = tuple((member.name, member.host, member.port) for member in identity.members)
    return RelocateCluster(cluster=cluster, addresses=addresses)


def _members(machine: MetadataMachine) -> tuple[dict[ReplicaId, str], dict[str, NodeIncarnation]]:
    """The nodes of group 0's replicas, by ascending id, and the incarnation of each node."""
    metadata = machine.group(METADATA_GROUP)
    assert metadata is not None
    incarnations = {node.name: node.incarnation for node in machine.nodes()}
    return dict(sorted(metadata.nodes.items())), incarnations
