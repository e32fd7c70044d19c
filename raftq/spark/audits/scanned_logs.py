"""Scans the nodes' log files once at the start of an audit, so that every check sees the same entries."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from raftq.base.ids import METADATA_GROUP
from raftq.past.inventory import NodeFiles, ReplicaFiles, scan_all
from raftq.past.replica_coverage import Evidence, assess
from raftq.spark.audit_report import EVERYTHING_HELD, Scope
from raftq.spark.logs.read_plan import PlannedReplica, plan_group
from raftq.spark.task_runner import TaskRunner, task_errors


class ScannedLogs(NamedTuple):
    """The replicas to audit, with their commit indexes, and what the scan says about the cluster."""

    planned: list[PlannedReplica]
    evidence: Evidence

    def read_after(self, group: int) -> int:
        """The last entry of a group that is known to precede the audited time, or 0."""
        return max(
            (one.replica.base.index for one in self.planned if one.group == group and one.is_narrowed), default=0
        )

    @property
    def entries(self) -> int:
        """The entries on all replicas together. A batch that outlived its truncated entry counts as one."""
        entries = 0
        for member in self.planned:
            entries += member.replica.last_index - member.replica.first_index + 1
            entries += sum(kept.piece.batches for kept in member.kept.ranges)
        return entries


def replicas_in(nodes: Sequence[NodeFiles], scope: Scope) -> list[tuple[NodeFiles, int]]:
    """The nodes and groups to scan. The metadata group says which replicas must exist."""
    return [
        (node, group) for node in nodes for group in node.groups if group == METADATA_GROUP or scope.has_group(group)
    ]


def read_logs(nodes: Sequence[NodeFiles], tasks: TaskRunner, scope: Scope = EVERYTHING_HELD) -> ScannedLogs:
    """Scan the replicas in a scope. A long one is divided among several tasks."""
    with task_errors():
        scanned = scan_all(replicas_in(nodes, scope), tasks.stream, keep_snapshots=True, since=scope.span.since)
    evidence = assess(nodes, scanned, groups=scope.groups).without_fetching()
    groups: dict[int, list[ReplicaFiles]] = {}
    for replica in evidence.replicas:
        groups.setdefault(replica.group, []).append(replica)
    planned = tasks.run([partial(plan_group, groups[group]) for group in sorted(groups)])
    return ScannedLogs([member for members in planned for member in members], evidence)
