"""The logs that one audit examines, scanned once so that every check sees the same entries."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from raftq.past.coverage import Evidence, assess
from raftq.past.inventory import NodeFiles, ReplicaFiles, scan
from raftq.spark.logs.plan import Planned, plan_group
from raftq.spark.tasks import Tasks


class Logs(NamedTuple):
    """The replicas that count, with their commit marks."""

    planned: list[Planned]
    evidence: Evidence

    @property
    def entries(self) -> int:
        """On all replicas together. A kept batch counts as one."""
        kept = sum(each.piece.batches for one in self.planned for each in one.kept.ranges)
        return kept + sum(
            one.replica.last_index - one.replica.first_index + 1 for one in self.planned
        )


def read_logs(nodes: Sequence[NodeFiles], tasks: Tasks) -> Logs:
    """Scan each replica in a task of its own."""
    found = tasks.run(
        [partial(scan, node, group, keep_snapshots=True) for node in nodes for group in node.groups]
    )
    # A result from an executor holds a copy of its node.
    by_label = {node.label: node for node in nodes}
    evidence = assess(nodes, [each._replace(node=by_label[each.node.label]) for each in found])
    groups: dict[int, list[ReplicaFiles]] = {}
    for each in evidence.replicas:
        groups.setdefault(each.group, []).append(each)
    planned = tasks.run([partial(plan_group, groups[group]) for group in sorted(groups)])
    return Logs([one for members in planned for one in members], evidence)
