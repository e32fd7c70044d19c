"""Which replicas can vote, worked out from the status of every reachable node. Pure.

A replica can vote if it is a voter of its group's configuration, runs on a reachable node, has lost
nothing that it acknowledged, and can write its log. Nodes of earlier releases omit some status
fields, so each of those has a fallback.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from raftq.ids import GroupId, ReplicaId
from raftq.metadata import Group
from raftq.wire import operations as ops

_DOWN: Final = "is down"
_REPLACEMENT_WAITS: Final = "is empty and waits for `raftq cluster replace`"
_NO_RESPONSE: Final = "did not respond"
_STARTING: Final = "has not started its replica yet"
_TRANSIENT: Final = (_NO_RESPONSE, _STARTING)


class Quorum(NamedTuple):
    """The voters of one group."""

    group: GroupId
    nodes: dict[ReplicaId, str]
    """The node of each voter."""
    majorities: tuple[tuple[ReplicaId, ...], ...]
    """The sets of voters that each need a majority: two during a joint configuration."""
    obstacles: dict[ReplicaId, str]
    """Why a voter cannot vote, as a phrase that follows its node's name."""
    has_leader: bool
    """Whether any node reports one."""
    neighbours: Mapping[str, Collection[str]] | None = None
    """While a link is cut: the nodes that each reaches directly."""

    def able(self, without: Collection[str] = ()) -> set[ReplicaId]:
        """The voters that could vote if these nodes stopped, with the tunnels through them."""
        able = {
            replica
            for replica, node in self.nodes.items()
            if replica not in self.obstacles and node not in without
        }
        if not (self.neighbours and without and able):
            return able
        sides = (reached_from(self.neighbours, self.nodes[each], without) for each in sorted(able))
        return max(({each for each in able if self.nodes[each] in side} for side in sides), key=len)

    def is_majority(self, replicas: set[ReplicaId]) -> bool:
        return all(2 * len(replicas.intersection(each)) > len(each) for each in self.majorities)

    @property
    def is_lost(self) -> bool:
        """Whether there is no majority, even with the voters that may only be slow."""
        slow = {replica for replica, why in self.obstacles.items() if why in _TRANSIENT}
        return not self.is_majority(self.able() | slow)

    def cannot_vote(self) -> dict[str, str]:
        """The obstacles by node."""
        return dict(sorted((self.nodes[replica], why) for replica, why in self.obstacles.items()))

    def explain(self) -> str:
        """Why the group has no leader."""
        if not self.is_lost:
            return f"group {self.group} has a majority of its voters, but elects no leader"
        causes = ", ".join(f"{node} {why}" for node, why in self.cannot_vote().items())
        return f"group {self.group} has no quorum: {causes}"


def reached_from(
    neighbours: Mapping[str, Collection[str]], start: str, without: Collection[str]
) -> list[str]:
    """The nodes that `start` reaches over any number of hops, and itself."""
    reached = [start]
    for node in reached:
        reached += sorted({*neighbours[node]} - {*reached, *without})
    return reached


class Survey:
    """The responses to `status`, by node."""

    def __init__(self, statuses: Mapping[str, ops.Status]) -> None:
        self.nodes = frozenset(statuses)
        self._replicas = {
            name: {row["group"]: row for row in status["groups"]}
            for name, status in statuses.items()
        }
        self._lost = {name: status.get("lost", ()) for name, status in statuses.items()}
        members = [node for status in statuses.values() for node in status["nodes"]]
        self._up = {node["name"] for node in members if node["up"]}
        self._empty = {node["name"] for node in members if node.get("replacement")}
        cuts = [{*cut["nodes"]} for each in statuses.values() for cut in each.get("cut_links", ())]
        self._neighbours = {
            name: [other for other in statuses if {name, other} not in cuts]
            for name in (statuses if cuts else ())
        }
        self._led = {
            row["group"]
            for status in statuses.values()
            for row in status.get("placement", ())
            if row["leader"]
        }

    def quorum(self, group: Group) -> Quorum:
        rows = [each[group.group] for each in self._replicas.values() if group.group in each]
        rows = [row for row in rows if not row["quarantined"]]
        nodes, majorities = _configuration(group, rows)
        obstacles = {
            replica: why
            for replica, node in nodes.items()
            if (why := self._obstacle(group, replica, node))
        }
        has_leader = group.group in self._led or any(row["role"] == "leader" for row in rows)
        return Quorum(group.group, nodes, majorities, obstacles, has_leader, self._neighbours)

    def _obstacle(self, group: Group, replica: ReplicaId, node: str) -> str | None:
        if node not in self.nodes:
            if node in self._up:
                return _NO_RESPONSE
            return _REPLACEMENT_WAITS if node in self._empty else _DOWN
        row = self._replicas[node].get(group.group)
        is_lost = any(each.replica == replica and each.state == "lost" for each in group.leaving)
        if is_lost or group.group in self._lost[node]:
            return "has lost its replica"
        if row is None:
            return _STARTING
        if row["quarantined"]:
            return "has a quarantined replica"
        if row.get("replica", replica) != replica:
            return "has lost its replica"
        if not row.get("may_vote", not row["health"].startswith("amnesiac")):
            return "has a replica that lost durable state"
        return None if row.get("is_writable", True) else "cannot write its log"


def _configuration(
    group: Group, rows: list[ops.GroupStatus]
) -> tuple[dict[ReplicaId, str], tuple[tuple[ReplicaId, ...], ...]]:
    """The voters according to the most advanced replica, or else to the metadata."""
    informed = [row for row in rows if any(each.get("voter", True) for each in row["replicas"])]
    if not informed:
        replaced = {each.node for each in group.leaving if each.state == "lost"}
        staying = [each for each in group.replicas if each.node not in (*group.joining, *replaced)]
        nodes = {each.replica: each.node for each in (*staying, *group.leaving)}
        return nodes, (tuple(nodes),)
    best = max(informed, key=lambda row: (row["role"] == "leader", row["term"], row["last_index"]))
    nodes = {each["replica"]: each["node"] for each in best["replicas"] if each.get("voter", True)}
    return nodes, tuple(map(tuple, best.get("majorities", [nodes])))
