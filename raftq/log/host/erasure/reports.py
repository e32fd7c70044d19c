"""The erasure progress that each replica reports to its leader, and what the leader concludes from it.

Erasure removes unneeded messages from the disks within a *period*, `--erase-within`. This module does no
I/O; `raftq.broker.server.erasure` sends the reports.

Rules:

1. The group's period is the lowest that a replica's node asks for. It is raised or ended only once
   every replica has reported, so that a node which is down briefly keeps its promise.
2. The log is truncated to the highest index that a replica asks for. Their files end at different
   entries, and a replica cannot delete the file in which the truncation ends.
3. The group's `erased_before` is unknown unless every replica has reported one. A replica that cannot
   be reached may hold any message.
"""

from collections.abc import Mapping
from typing import NamedTuple

from raftq.base.ids import Index, Micros, ReplicaId


class ErasureReport(NamedTuple):
    """One replica's progress and requests."""

    within_us: int = 0
    """The `--erase-within` of its node, or 0."""
    erased_before: Micros | None = None
    blocker: str = ""
    """What blocks its erasure, as a phrase for operators; empty if nothing does."""
    truncate_through: Index = Index(0)
    needs_entry_after: Index | None = None
    """The replica waits for an entry after this index. Naming it lets one new entry serve all replicas."""


class GroupErasure(NamedTuple):
    """How far erasure has come in all replicas of a group."""

    within_us: int
    erased_before: Micros | None
    blocker: str


class ErasureReports:
    """The latest reports that a leader has got in its term."""

    def __init__(self) -> None:
        self._reports: dict[ReplicaId, ErasureReport] = {}

    def add(self, replica: ReplicaId, report: ErasureReport) -> None:
        self._reports[replica] = report

    def retain(self, replicas: Mapping[ReplicaId, str]) -> None:
        """Forget the reports of all other replicas."""
        self._reports = {replica: report for replica, report in self._reports.items() if replica in replicas}

    def period(self, recorded_us: int, replicas: Mapping[ReplicaId, str]) -> int:
        """Return the period that the group should record, or 0 for none (rule 1)."""
        periods = [report.within_us for report in self._reports.values()]
        if not all(replica in self._reports for replica in replicas):
            periods.append(recorded_us)
        return min(filter(None, periods), default=0)

    @property
    def truncate_through(self) -> Index:
        return max((report.truncate_through for report in self._reports.values()), default=Index(0))

    def needs_entry_after(self, last_index: Index) -> bool:
        return any(report.needs_entry_after == last_index for report in self._reports.values())

    def summary(self, within_us: int, replicas: Mapping[ReplicaId, str]) -> GroupErasure:
        """Combine the reports of `replicas`, which maps each replica to its node."""
        times: list[Micros] = []
        problems: list[str] = []
        unfinished: list[str] = []
        for replica, node in sorted(replicas.items()):
            report = self._reports.get(replica)
            if report is None:
                problems.append(f"node {node} has not reported")
                continue
            if report.blocker:
                problems.append(f"on node {node}, {report.blocker}")
            if report.erased_before is None:
                unfinished.append(f"node {node} has not finished a round yet")
            else:
                times.append(report.erased_before)
        return GroupErasure(
            within_us=within_us,
            erased_before=min(times) if len(times) == len(replicas) else None,
            blocker=next(iter(problems + unfinished), ""),
        )
