"""Works out which replicas can vote, from the status of every reachable node. Pure.

`group_health.py` collects the statuses, to find groups without a quorum and to predict what a stop would do.

A replica can vote if it is a voter of its group's configuration, runs on a reachable node, has lost
nothing that it acknowledged, and can write its log.
"""

from collections.abc import Mapping

from raftq.base.ids import ReplicaId
from raftq.base.placement.quorum import DOWN, LOST_STATE, NO_RESPONSE, QUARANTINED, REPLACEMENT_WAITS, STARTING, Quorum
from raftq.base.wire import operations as ops
from raftq.broker.metadata import Group


class QuorumReport:
    """The nodes' responses to `status`, from which each group's quorum is derived."""

    def __init__(self, statuses: Mapping[str, ops.Status]) -> None:
        self.nodes = frozenset(statuses)
        self.facts = {name: status["facts"] for name, status in statuses.items() if "facts" in status}
        self._replicas = {name: {row["group"]: row for row in status["groups"]} for name, status in statuses.items()}
        self._lost = {name: status.get("lost", ()) for name, status in statuses.items()}
        members = [node for status in statuses.values() for node in status["nodes"]]
        self._up = {node["name"] for node in members if node["up"]}
        self._empty = {node["name"] for node in members if node.get("replacement")}
        cuts = [{*cut["nodes"]} for each in statuses.values() for cut in each.get("cut_links", ())]
        self.neighbours = {
            name: [other for other in statuses if {name, other} not in cuts] for name in (statuses if cuts else ())
        }
        self._led = {
            row["group"] for status in statuses.values() for row in status.get("placement", ()) if row["leader"]
        }

    def quorum(self, group: Group) -> Quorum:
        rows = [each[group.group] for each in self._replicas.values() if group.group in each]
        rows = [row for row in rows if not row["quarantined"]]
        nodes, majorities = _configuration(group, rows)
        obstacles = {replica: why for replica, node in nodes.items() if (why := self._obstacle(group, replica, node))}
        has_leader = group.group in self._led or any(row["role"] == "leader" for row in rows)
        return Quorum(group.group, nodes, majorities, obstacles, has_leader, self.neighbours)

    def _obstacle(self, group: Group, replica: ReplicaId, node: str) -> str | None:
        if node not in self.nodes:
            if node in self._up:
                return NO_RESPONSE
            return REPLACEMENT_WAITS if node in self._empty else DOWN
        row = self._replicas[node].get(group.group)
        is_lost = any(each.replica == replica and each.state == "lost" for each in group.leaving)
        if is_lost or group.group in self._lost[node]:
            return "has lost its replica"
        if row is None:
            return STARTING
        if row["quarantined"]:
            return QUARANTINED
        if row["replica"] != replica:
            return "has lost its replica"
        if not row["may_vote"]:
            return LOST_STATE
        return None if row["is_writable"] else "cannot write its log"


def _configuration(
    group: Group, rows: list[ops.GroupStatus]
) -> tuple[dict[ReplicaId, str], tuple[tuple[ReplicaId, ...], ...]]:
    """The voters according to the most advanced replica, or else to the metadata."""
    informed = [row for row in rows if any(each["voter"] for each in row["replicas"])]
    if not informed:
        replaced = {each.node for each in group.leaving if each.state == "lost"}
        staying = [each for each in group.replicas if each.node not in (*group.joining, *replaced)]
        nodes = {each.replica: each.node for each in (*staying, *group.leaving)}
        return nodes, (tuple(nodes),)
    best = max(informed, key=lambda row: (row["role"] == "leader", row["term"], row["last_index"]))
    nodes = {each["replica"]: each["node"] for each in best["replicas"] if each["voter"]}
    return nodes, tuple(map(tuple, best["majorities"]))
