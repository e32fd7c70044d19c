"""Tells whether a group's voters have a majority, and whether they would without some nodes.

The cluster's status and checks use it to explain a missing leader, and to tell whether a node may stop.

`TrialResults` concludes from the nodes' trials which voters can be counted on after a failure.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

from raftq.base.ids import GroupId, ReplicaId

DOWN: Final = "is down"
REPLACEMENT_WAITS: Final = "is empty and waits for `raftq cluster replace`"
NO_RESPONSE: Final = "did not respond"
STARTING: Final = "has not started its replica yet"
QUARANTINED: Final = "has a quarantined replica"
LOST_STATE: Final = "has a replica that lost durable state"
_TRANSIENT: Final = (NO_RESPONSE, STARTING)

_FAILED: Final = "has failed the trial"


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


class FailedConnection(NamedTuple):
    """`caller` could not connect to `target`."""

    caller: str
    target: str
    reason: str


class Faults(NamedTuple):
    """The nodes that explain the failed connections, and the failures that none explains."""

    unreachable: frozenset[str]
    """No peer can connect to these."""
    unable_to_call: frozenset[str]
    """These can connect to no peer."""
    others: list[FailedConnection]


@dataclass(frozen=True)
class TrialResults:
    """The trials of all nodes. A node that did not respond is in none of the fields.

    A node is counted on if it has written its file, and only together with the nodes that it is connected to.
    A connection that has failed in either direction counts as cut. None of this says whether a group has
    a quorum now: open files and connections may go on working.
    """

    tried: frozenset[str] = frozenset()
    """The nodes that have finished the trial, whatever its result."""
    pending: frozenset[str] = frozenset()
    """The nodes whose trial had not ended when the caller stopped waiting."""
    disks: Mapping[str, str] = field(default_factory=dict)
    """Why each node could not write, for those that could not."""
    connections: Mapping[tuple[str, str], str | None] = field(default_factory=dict)
    """By caller and target: why the connection failed, or None if it worked."""
    unreachable_for_itself: frozenset[str] = frozenset()
    """The nodes that could not connect to their own advertised address."""

    @cached_property
    def responding(self) -> frozenset[str]:
        return self.tried | self.pending

    @cached_property
    def failed_connections(self) -> list[FailedConnection]:
        return [
            FailedConnection(caller, target, reason)
            for (caller, target), reason in sorted(self.connections.items())
            if reason
        ]

    @cached_property
    def faults(self) -> Faults:
        """Which end of each failed connection is at fault, as far as that can be told.

        The clear cases are set aside first, or their failed calls would count against healthy targets:
        nodes that fail for themselves too, and then those that fail in both directions, unless all do.
        Of the rest, either callers or targets are blamed, whichever explains more.
        """
        certain = self.unreachable_for_itself & self._always_failing(is_target=True, least=1)
        # One failure alone could be the fault of either end.
        isolated = self._always_failing(is_target=True, least=2, aside=certain)
        isolated &= self._always_failing(is_target=False, least=2, aside=certain)
        if self.responding - certain - isolated:
            certain |= isolated
        targets = self._always_failing(is_target=True, least=2, aside=certain)
        callers = self._always_failing(is_target=False, least=2, aside=certain)
        return min(
            Faults(certain | targets, frozenset(), self._failures_without(certain | targets)),
            Faults(certain, callers, self._failures_without(certain | callers)),
            key=lambda faults: len(faults.others),
        )

    def _always_failing(self, *, is_target: bool, least: int, aside: frozenset[str] = frozenset()) -> frozenset[str]:
        """The targets, or callers, of at least `least` connections that all failed, apart from the nodes `aside`."""
        reasons: dict[str, list[str | None]] = {}
        for (caller, target), reason in self.connections.items():
            if aside.isdisjoint((caller, target)):
                reasons.setdefault(target if is_target else caller, []).append(reason)
        return frozenset(node for node, each in reasons.items() if len(each) >= least and all(each))

    def _failures_without(self, nodes: frozenset[str]) -> list[FailedConnection]:
        return [each for each in self.failed_connections if nodes.isdisjoint((each.caller, each.target))]

    @cached_property
    def failed(self) -> frozenset[str]:
        """The nodes that are at fault."""
        return self.faults.unreachable.union(self.faults.unable_to_call, self.disks)

    @cached_property
    def suspects(self) -> frozenset[str]:
        """The nodes that may need a repair: those at fault, and both ends of every other failed connection."""
        return self.failed.union(*((each.caller, each.target) for each in self.faults.others))

    @cached_property
    def dependable(self) -> frozenset[str]:
        """The nodes that have responded and not failed. A pending one may still fail."""
        return self.responding - self.failed

    def applied_to(self, quorum: Quorum) -> Quorum:
        """The group as it can be counted on after a failure."""
        failed = {replica: _FAILED for replica, node in quorum.nodes.items() if node not in self.dependable}
        return quorum._replace(obstacles=failed | quorum.obstacles, neighbours=self._neighbours(quorum.neighbours))

    def _neighbours(self, linked: Mapping[str, Collection[str]] | None) -> dict[str, list[str]] | None:
        """The dependable nodes that each could connect to again, among those that it is `linked` to now.

        As in `Quorum.neighbours`, None means that no link is cut.
        """
        cut = {frozenset((each.caller, each.target)) for each in self.faults.others}
        if not cut and not linked:
            return None
        nodes = sorted(self.dependable)
        return {
            node: [
                other
                for other in nodes
                if frozenset((node, other)) not in cut and (not linked or other in linked.get(node, ()))
            ]
            for node in nodes
        }

    def most_connected(
        self, voters: Collection[str], *, without: Collection[str], linked: Mapping[str, Collection[str]] | None
    ) -> int:
        """How many of the voters could be counted on to work together if the nodes `without` stopped."""
        able = self.dependable.intersection(voters).difference(without)
        if (neighbours := self._neighbours(linked)) is None:
            return len(able)
        sides = (reached_from(neighbours, node, without) for node in able)
        return max((len(able.intersection(side)) for side in sides), default=0)
