"""Works out since when a cluster is known not to have gone back in time, from its nodes' uptime. Pure.

The metadata leader reports that with each catalog (`broker/server/backup/uptime.py`). Only
`last_release.PROVES_BY_UPTIME` needs it.
"""

from raftq.base.ids import NEVER
from raftq.base.wire import operations as ops


class ClusterUptime:
    """Joins a cluster's reports, which must be noted in the order in which it made them. Times are monotonic."""

    def __init__(self) -> None:
        self.unbroken_since: int = NEVER
        """At its last report, the cluster still had everything that it had at any time from then on."""
        self._last: ops.NodeHistory | None = None
        self._last_asked_at = 0

    def note(self, report: ops.NodeHistory, *, asked_at: int, now: int) -> None:
        """Take the response to a request from `asked_at`."""
        since = now - report["unbroken_us"]
        if since <= self._last_asked_at or self._continues_last(report):
            since = min(since, self.unbroken_since)
        self.unbroken_since = since
        self._last = report
        self._last_asked_at = asked_at

    def _continues_last(self, report: ops.NodeHistory) -> bool:
        """Whether a node that has restarted still has what its data directory had at the last report."""
        if self._last is None or self._last["recovery"] != report["recovery"]:
            return False
        reached = dict(report["runs"])
        return any(reached.get(run, -1) >= number for run, number in self._last["members"])
