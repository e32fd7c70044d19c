"""Tells whether a group's voters have a majority, and whether they would without some nodes.

The cluster's status and checks use it to explain a missing leader, and to tell whether a node may stop.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, ReplicaId

DOWN: Final = "is down"
REPLACEMENT_WAITS: Final = "is empty and waits for `raftq cluster replace`"
NO_RESPONSE: Final = "did not respond"
STARTING: Final = "has not started its replica yet"
QUARANTINED: Final = "has a quarantined replica"
LOST_STATE: Final = "has a replica that lost durable state"
_TRANSIENT: Final = (NO_RESPONSE, STARTING)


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
    """Whether any node reports a leader."""
    neighbours: Mapping[str, Collection[str]] | None = None
    """While two running nodes cannot connect to each other: the nodes that each reaches directly."""

    def able(self, without: Collection[str] = ()) -> set[ReplicaId]:
        """The voters that could vote if the nodes `without` stopped, and so no longer relayed across a cut
        link.
        """
        able = {
            replica for replica, node in self.nodes.items() if replica not in self.obstacles and node not in without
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


def reached_from(neighbours: Mapping[str, Collection[str]], start: str, without: Collection[str]) -> list[str]:
    """The nodes that `start` reaches over any number of hops, and itself."""
    reached = [start]
    for node in reached:
        reached += sorted({*neighbours[node]} - {*reached, *without})
    return reached
