"""Keeps this node's member list current, and replaces lost replicas in the groups it leads.

The metadata, which Raft group 0 stores, give each node's incarnation (the identity of its data directory) and
each group's replicas. Every node follows them: it accepts links from those incarnations and routes to new
replicas. A leader does so before it adds a replica, because it sends to it at once. Messages that other
nodes cannot route yet are resent.

The local metadata may lag, especially after a restart, and list members that were replaced long
ago. Replica ids only rise, so metadata whose highest id in group 0 is below the one stored in this
node's identity are stale, and ignored. The stored members also carry their
metadata version (`log/host/identity.py`).

The lag can be permanent: a node that was down while another was replaced rejects the new
incarnation, and if that one leads group 0, no update arrives. So a node that rejects an incarnation
of its own cluster requests the member list from all linked nodes, and adopts any newer one.

`MetadataSuccessor` replaces this node's own replica of group 0 if it has lost state or is damaged beyond repair.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import cast

from raftq.base.ids import METADATA_GROUP, NOBODY, NodeIncarnation, ReplicaId
from raftq.base.limits import SECOND
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.metadata import Command, MetadataMachine, ReplicaLost, ReplicasLeft, encode
from raftq.broker.metadata.commands import RelocateCluster
from raftq.broker.server.context import NodeContext
from raftq.broker.server.controller import legacy
from raftq.broker.server.replicas.replica_store import ReplicaStore
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.node_calls import NodeCalls
from raftq.broker.server.routing.server_call import ServerCall
from raftq.log.host import Group, Identity, Member
from raftq.log.host.identity import encode_roster, with_roster
from raftq.log.host.membership_changes import advance, route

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
        if legacy.is_unversioned(machine):
            legacy.adopt_members(host, *_members(machine))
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
        if machine is not None and not legacy.is_unversioned(machine):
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
                legacy.learn_members(self._context.host, reply)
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


class MetadataSuccessor:
    """Takes the steps of one node. The reconciler calls it.

    The metadata cannot direct that as it does for a queue group, because the local copy may no longer advance:

        report `ReplicaLost` through a peer -> group 0 allocates a successor, and its leader adds that as a learner
        -> the member list names the successor -> the store gives it the directory -> the leader promotes it

    The report commits only with a majority of the other voters. Without one, nothing changes on this disk.

    Only the successor of a replica that this process has reported is run. One that is older may have voted before
    the disk lost the record of it, so it is reported too.
    """

    def __init__(
        self, context: NodeContext, calls: NodeCalls, store: ReplicaStore, members: MembershipController
    ) -> None:
        self._context = context
        self._calls = calls
        self._store = store
        self._members = members
        self._reported = NOBODY
        """The replica whose loss group 0 has confirmed, until its successor runs."""
        self._is_reporting = False
        self._attempts = 0

    def advance(self) -> bool:
        """Take the next step; returns whether to call again soon. Raises: OSError."""
        host = self._context.host
        running, newest = host.groups.get(METADATA_GROUP), self._newest_replica()
        if running and running.replica == newest and running.raft.may_vote and not running.log.contradictions:
            return False
        if not self._reported or newest == self._reported:
            self._members.query_peers()
            if not self._reported:
                self._report(newest)
            return bool(self._reported or self._is_reporting)
        if running is None:
            self._store.run_metadata_successor(newest)
            self._reported = NOBODY
        elif running.leading:  # Its damage was gone after a restart.
            running.leadership.transfer.begin(reachable=host.links.up())
        else:
            self._store.give_up_metadata()
        return True

    def _newest_replica(self) -> ReplicaId:
        """The highest id that the stored member list has for this data directory."""
        identity = self._context.host.identity
        own, member = identity.metadata_replica(), identity.member(identity.name)
        if member is None or member.incarnation != identity.incarnation:
            return own
        listed = [replica for replica, node in identity.metadata_replicas().items() if node == identity.name]
        return max([own, *listed])

    def _report(self, replica: ReplicaId) -> None:
        """Send the report to each linked node in turn, because this replica may know no leader."""
        host = self._context.host
        peers = host.links.up()
        if self._is_reporting or not peers:
            return

        def responded(reply: object) -> None:
            self._is_reporting = False
            if not isinstance(reply, WireError):
                self._reported = replica

        self._is_reporting = True
        self._attempts += 1
        lost = ReplicaLost(group=METADATA_GROUP, replica=replica, incarnation=host.identity.incarnation)
        self._calls.send(ops.PROPOSE_METADATA(command=encode(lost)), responded, node=peers[self._attempts % len(peers)])
