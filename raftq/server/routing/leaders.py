"""Tracks the leaders of groups without a voter on this node, from the leaders' announcements."""

from typing import NamedTuple

from raftq import levels
from raftq.host import Group
from raftq.ids import GroupId
from raftq.raft import Role
from raftq.server.context import NodeContext
from raftq.server.routing.request import Request
from raftq.wire import cbor
from raftq.wire import operations as ops
from raftq.wire.frames import FrameKind


class Leadership(NamedTuple):
    """A group's leader and the nodes of its voters."""

    node: str
    term: int
    voters: tuple[str, ...]


def voter_nodes(group: Group) -> tuple[str, ...]:
    """The nodes whose replicas vote, sorted."""
    return tuple(sorted({group.nodes[r] for r in group.raft.membership.voters if r in group.nodes}))


class LeaderDirectory:
    """Advisory: a wrong entry costs a hop or delays a move."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._announced: dict[GroupId, Leadership] = {}
        self._claims: dict[str, list[ops.LedGroup]] = {}
        """Each node's last announcement. All are kept, because none is repeated."""
        self._sent: dict[str, list[ops.LedGroup]] = {}
        context.events.tick.listen(lambda _: self.announce())
        context.events.led.listen(lambda _: self.announce())
        context.events.link_lost.listen(self.link_lost)

    def announced(self, group: GroupId) -> Leadership | None:
        return self._announced.get(group)

    def of(self, group: GroupId) -> Leadership | None:
        """The reachable leader of any group, local or not."""
        host = self._context.host
        replica = host.groups.get(group)
        node = replica.leader_node if replica is not None and not replica.quarantined else None
        if replica and node and (replica.leading or host.links.link(node).is_up):
            # A replica that is catching up knows an old configuration.
            return self._announced.get(group) or Leadership(
                node, replica.raft.term, voter_nodes(replica)
            )
        return self._announced.get(group)

    def announce(self) -> None:
        """Send each peer the queue groups led here in which it has no vote, if they have changed."""
        host = self._context.host
        if not levels.LEADER_ANNOUNCEMENTS.at(host.identity.level):
            return
        led = [group for group in host.groups.values() if group.leading and group.group]
        rows = [
            (group.group, group.raft.term, voter_nodes(group))
            for group in led
            if group.raft.role is Role.LEADER
        ]
        for node in host.links.up():
            relevant = [row for row in rows if node not in row[2]]
            if relevant != self._sent.get(node, []):
                self._sent[node] = relevant
                body = cbor.encode(ops.LEADERS(node=host.identity.name, groups=relevant))
                host.links.link(node).request(FrameKind.CONTROL, 1, body, lambda _kind, _body: None)

    def handle(self, request: Request[ops.Empty], fields: ops.Announcement) -> None:
        """The internal operation `leaders`, which replaces all that a node announced before."""
        self._claims[fields["node"]] = fields["groups"]
        self._merge()
        request.answer_map({})

    def link_lost(self, node: str) -> None:
        self._sent.pop(node, None)
        self._claims.pop(node, None)
        self._merge()

    def _merge(self) -> None:
        self._announced = {}
        for node, rows in self._claims.items():
            for group, term, voters in rows:
                if group not in self._announced or self._announced[group].term < term:
                    self._announced[group] = Leadership(node, term, tuple(voters))
