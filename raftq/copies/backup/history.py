"""Works out since when a cluster is known not to have gone back in time. Pure.

Compaction removes the batches that would show a step back, and a deleted queue leaves nothing to compare. A
standby's mirror then relies on what the metadata leader reports with each catalog (`broker/server/backup/history.py`).
"""

from raftq.base.ids import NEVER
from raftq.base.wire import operations as ops


class ClusterHistory:
    """Joins a cluster's reports, which must be noted in the order in which it made them. Times are monotonic."""

    def __init__(self) -> None:
        self.unbroken_since: int = NEVER
        """At its last report, the cluster still had everything that it had at any time from then on."""
        self.queue_ids_since: int = NEVER
        """The same for its queue ids alone. Those go back only while all nodes are stopped, which ends every
        connection. So a node that reports nothing proves this much by staying connected."""
        self._last_epoch: object = None
        self._last: ops.NodeHistory | None = None
        self._last_asked_at = 0

    def note(self, report: ops.NodeHistory | None, *, asked_at: int, now: int, epoch: object) -> None:
        """Take the response to a request from `asked_at`. A node before release 0.9.0 reports None.

        `epoch` is replaced whenever a connection to the cluster breaks.
        """
        if report is None:
            self.unbroken_since = NEVER
            if epoch is not self._last_epoch:
                self.queue_ids_since = now
        else:
            since = now - report["unbroken_us"]
            if since <= self._last_asked_at or self._continues_last(report):
                since = min(since, self.unbroken_since)
            self.unbroken_since = since
            self.queue_ids_since = since
        self._last_epoch = epoch
        self._last = report
        self._last_asked_at = asked_at

    def _continues_last(self, report: ops.NodeHistory) -> bool:
        """Whether a node that has restarted still has what its data directory had at the last report."""
        if self._last is None or self._last["recovery"] != report["recovery"]:
            return False
        reached = dict(report["runs"])
        return any(reached.get(run, -1) >= number for run, number in self._last["members"])
