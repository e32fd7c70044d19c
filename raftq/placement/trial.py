"""Concludes from the nodes' trials which voters can be counted on after a failure. Pure.

A node is counted on if it has written its file, and only together with the nodes that it is connected to.
A connection that has failed in either direction counts as cut. None of this says whether a group has
a quorum now: open files and connections may go on working.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from raftq.placement.quorum import reached_from


class FailedConnection(NamedTuple):
    """`caller` could not connect to `target`."""

    caller: str
    target: str
    reason: str


@dataclass(frozen=True)
class TrialResults:
    """The trials of all nodes. A node that did not respond is in none of the fields."""

    tried: frozenset[str] = frozenset()
    """The nodes that have finished the trial, whatever its result."""
    untried: frozenset[str] = frozenset()
    """The nodes whose release has no trial. They count as if they had passed."""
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
        return self.tried | self.untried | self.pending

    @cached_property
    def failed_connections(self) -> list[FailedConnection]:
        return [
            FailedConnection(caller, target, reason)
            for (caller, target), reason in sorted(self.connections.items())
            if reason
        ]

    @cached_property
    def unreachable(self) -> frozenset[str]:
        """The nodes that are at fault because no connection to them works.

        One failure alone could be the fault of either end, unless the target fails for itself too.
        Such nodes are set aside first, because a bad certificate also fails a node's own calls.
        """
        certain = {
            node for node in self.unreachable_for_itself if self._all_fail(node, least=1, aside=())
        }
        others = self.responding - certain
        return frozenset(
            certain | {node for node in others if self._all_fail(node, least=2, aside=certain)}
        )

    def _all_fail(self, target: str, *, least: int, aside: Collection[str]) -> bool:
        """Whether the target has at least `least` callers beyond those `aside`, and all of them failed."""
        reasons = [
            reason
            for (caller, called), reason in self.connections.items()
            if called == target and caller not in aside
        ]
        return len(reasons) >= least and all(reasons)

    @cached_property
    def other_failures(self) -> list[FailedConnection]:
        """The failed connections that no unreachable node explains."""
        return [
            each
            for each in self.failed_connections
            if self.unreachable.isdisjoint((each.caller, each.target))
        ]

    @cached_property
    def suspects(self) -> frozenset[str]:
        """The nodes that may need a repair: those at fault, and both ends of every other failed connection."""
        ends = {node for each in self.other_failures for node in (each.caller, each.target)}
        return self.unreachable.union(self.disks, ends)

    @cached_property
    def dependable(self) -> frozenset[str]:
        """The nodes that have not failed. A pending one may still fail."""
        return self.responding - self.unreachable - self.disks.keys()

    def neighbours(self, linked: Mapping[str, Collection[str]] | None) -> dict[str, list[str]]:
        """The dependable nodes that each could connect to again, among those that it is `linked` to now.

        Without `linked`, no link is cut.
        """
        cut = {frozenset((each.caller, each.target)) for each in self.failed_connections}
        nodes = sorted(self.dependable)
        return {
            node: [
                other
                for other in nodes
                if frozenset((node, other)) not in cut
                and (not linked or other in linked.get(node, ()))
            ]
            for node in nodes
        }

    def most_connected(
        self,
        voters: Collection[str],
        linked: Mapping[str, Collection[str]] | None,
        without: Collection[str],
    ) -> int:
        """How many of the voters could work together if the nodes `without` stopped."""
        neighbours = self.neighbours(linked)
        able = self.dependable.intersection(voters).difference(without)
        sides = (reached_from(neighbours, node, without) for node in able)
        return max((len(able.intersection(side)) for side in sides), default=0)
