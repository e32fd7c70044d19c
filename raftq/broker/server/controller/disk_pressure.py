"""Handles a full disk: transfers leaderships to nodes with space, and manages the ballast file.

The ballast is a file that only takes space, and is deleted when the disk is exhausted.

A leader with a full disk rejects publishes. It polls its peers and transfers the group to the first
that reports free space. If none does, it stays leader and serves all requests but publishes.

A node reports free space only well above the limit at which publishes stop, so that leadership neither
bounces back nor circulates among nodes that are all nearly full.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from raftq.base.ids import NOBODY, Micros
from raftq.base.limits import DISK_RESERVE_BYTES
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.base.wire.errors import WireError
from raftq.broker.presence import StatusTableRow
from raftq.broker.presence.facts import load_of
from raftq.broker.server.context import NodeContext
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.log.host import Group
from raftq.log.host.snapshots.reclaim import LOW_INTERVAL_US
from raftq.log.storage.ballast import Ballast

_log = logger("raftq.server")

FREE_BYTES_MIN: Final = 2 * DISK_RESERVE_BYTES


class DiskPressure:
    """Responds to a shortage of disk space on this node or on its peers."""

    def __init__(
        self,
        context: NodeContext,
        calls: NodeCalls,
        rows: Callable[[], Mapping[str, StatusTableRow]],  # The nodes' periodic status reports.
    ) -> None:
        self._rows = rows
        self._ballast = Ballast(context.environment.disk, context.config.ballast_bytes)
        self._shortage: str | None = None
        self._next_slow_check = Micros(0)
        self._context = context
        self._calls = calls
        context.events.tick.listen(self._check)
        context.events.disk_full.listen(self._disk_full)

    def free_ballast(self) -> None:
        """Delete the ballast file if the disk is exhausted."""
        if self._ballast.free():
            _log.warning("disk exhausted, ballast file deleted", node=self._context.config.name)

    def _check(self, now: Micros) -> None:
        logs = (group.log for group in self._context.host.groups.values())
        # A log's `shortage` says why it cannot write.
        shortage = next((log.shortage for log in logs if log.shortage is not None), None)
        if shortage != self._shortage:
            self._shortage = shortage
            if shortage is None:
                _log.warning("log writes resumed", node=self._context.config.name)
            else:
                _log.error("log writes paused", node=self._context.config.name, reason=shortage)
        # A node that cannot store the level is cut off from its peers, so no write of a log would run short.
        if shortage is not None or self._context.host.levels.has_unstored_level:
            self.free_ballast()
        if now >= self._next_slow_check:
            self._next_slow_check = Micros(now + LOW_INTERVAL_US)
            self._ballast.restore()
            self._help_full_followers()

    def _help_full_followers(self) -> None:
        """Append entries for followers that are low on space, which need them to compact an idle log."""
        host = self._context.host
        loads = {name: load_of(row.facts) for name, row in self._rows().items()}
        low = self._context.config.tuning.sizes.pressed_bytes
        full = {name for name in host.links.up() if (load := loads.get(name)) and load.free_bytes < low}
        for group in host.groups.values():
            if not full.isdisjoint(group.nodes.values()):
                group.maintenance.reclaimer.advance_log()

    @serves(ops.HAS_ROOM)
    async def _report_room(self, _call: ServerCall, _fields: ops.Empty) -> ops.Room:
        return {"room": self.has_room()}

    def has_room(self) -> bool:
        is_full = any(group.log.is_full for group in self._context.host.groups.values())
        return not is_full and self._context.environment.disk.free_bytes() >= FREE_BYTES_MIN

    def _disk_full(self, group: Group) -> None:
        """Poll the group's other nodes; the first with free space becomes the transferee."""
        for node in self._context.host.links.up():
            if node in group.nodes.values() and node != self._context.config.name:
                self._calls.send(ops.HAS_ROOM(), partial(self._reported, group, node), node=node)

    def _reported(self, group: Group, node: str, reply: ops.Room | WireError) -> None:
        is_wanted = group.log.is_full and group.raft.transfer_to == NOBODY and not self._context.stopped
        if isinstance(reply, WireError) or not reply["room"] or not is_wanted:
            return
        if group.leadership.transfer.begin(reachable=[node]):
            _log.warning("disk full, transferring leadership", group=group.group, to=node)
