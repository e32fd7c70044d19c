"""Reports this node's uptime for `raftq/copies/backup/uptime.py`. Only `last_release.PROVES_BY_UPTIME` needs it.

A cluster goes back in two ways. The metadata records a group's recovery or abandonment. A restore of all data
directories leaves no record, but it stops every node. So nothing has gone back while a node has run and seen no
recovery.
"""

from raftq.base.ids import Micros
from raftq.base.wire import operations as ops
from raftq.broker.server.context import NodeContext


class UptimeReports:
    """Notes when this node has joined its cluster's work, or last learned of a recovery."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._unbroken_since: int | None = None
        self._recovery = 0
        """The replica that the latest recovery or abandonment began with. Replica ids only rise."""
        self._metadata_version = -1
        context.events.tick.listen(self._observe)

    def _observe(self, now: Micros) -> int:
        """Return the time since which this node has run and seen no recovery."""
        recovery = self._recovery
        metadata = self._context.metadata.machine
        if metadata is not None and metadata.version != self._metadata_version:
            self._metadata_version = metadata.version
            recovery = max((group.since for group in metadata.groups()), default=0)
        if self._unbroken_since is None or recovery != self._recovery:
            self._unbroken_since = now
            self._recovery = recovery
        return self._unbroken_since

    def report(self) -> ops.NodeHistory:
        now = self._context.now()
        since = self._observe(now)
        guard = self._context.host.guard
        return {
            "unbroken_us": now - since,
            "recovery": self._recovery,
            "runs": [(each.run, each.number) for each in guard.own_history],
            "members": [(each.run, each.number) for each in guard.running_generations()],
        }
