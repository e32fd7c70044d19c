"""Tracks the leaders of groups without a voter on this node, from the leaders' announcements."""

from collections.abc import Callable
from typing import NamedTuple

from raftq.base.ids import GroupId
from raftq.base.wire import operations as ops
from raftq.broker.server.context import NodeContext
from raftq.log.host import Group


class GroupLeadership(NamedTuple):
    """A group's leader and the nodes of its voters."""

    node: str
    term: int
    voters: tuple[str, ...]


def voter_nodes(group: Group) -> tuple[str, ...]:
    """The nodes whose replicas vote, sorted."""
    return tuple(sorted({group.nodes[r] for r in group.raft.membership.voters if r in group.nodes}))


class LeaderDirectory:
    """Looks up a group's leader for the router. It is advisory: a wrong entry costs a hop or delays a move.

    `on_replaced` is called with each node that is found to have lost a leadership.
    """

    def __init__(self, context: NodeContext, on_replaced: Callable[[str], None] = lambda _: None) -> None:
        self._context = context
        self._on_replaced = on_replaced
        self._latest: dict[GroupId, tuple[str, int]] = {}
        self._announced: dict[GroupId, GroupLeadership] = {}
        self._claims: dict[str, list[ops.LedGroup]] = {}
        """Each node's last announcement. All are kept, because none is repeated."""

    def announced(self, group: GroupId) -> GroupLeadership | None:
        return self._announced.get(group)

    def of(self, group: GroupId) -> GroupLeadership | None:
        """The reachable leader of any group, local or not."""
        host = self._context.host
        replica = host.groups.get(group)
        node = replica.leader_node if replica is not None and not replica.quarantined else None
        if replica and node and (replica.leading or host.links.link(node).is_up):
            # A replica that is catching up knows an old configuration.
            return self._announced.get(group) or GroupLeadership(node, replica.raft.term, voter_nodes(replica))
        return self._announced.get(group)

    def replace(self, announcer: str, groups: list[ops.LedGroup]) -> None:
        """Record a node's announcement, which replaces all that the node announced before."""
        self._claims[announcer] = groups
        self._announced = {}
        for node, rows in self._claims.items():
            for group, term, voters in rows:
                if group not in self._announced or self._announced[group].term < term:
                    self._announced[group] = GroupLeadership(node, term, tuple(voters))
        for group, term, _ in groups:
            self._observe(group, announcer, term)

    def leader_found(self, replica: Group) -> None:
        if (node := replica.leader_node) is not None:
            self._observe(replica.group, node, replica.raft.term)

    def _observe(self, group: GroupId, node: str, term: int) -> None:
        former, former_term = self._latest.get(group, (node, 0))
        if term > former_term:
            self._latest[group] = node, term
            if former != node:
                self._on_replaced(former)
