"""Handles a full disk: transfers leaderships to nodes with space, and manages the ballast file.

A leader with a full disk rejects publishes. It polls its peers and transfers the group to the first
that reports free space. If none does, it stays leader and serves all requests but publishes.

A node reports free space only well above the reserve, so that leadership neither bounces back nor
circulates among nodes that are all nearly full.
"""

from collections.abc import Callable, Mapping
from typing import Final

from raftq.errors import RaftqError
from raftq.host import Group
from raftq.host.snapshots.reclaim import LOW_INTERVAL_MICROS
from raftq.ids import NOBODY, Micros
from raftq.limits import DISK_RESERVE_BYTES
from raftq.machine import Buffer
from raftq.observability.logs import logger
from raftq.presence import Row
from raftq.presence.facts import load_of
from raftq.server.context import NodeContext
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.storage.ballast import Ballast
from raftq.wire import cbor
from raftq.wire import operations as ops
from raftq.wire.frames import FrameKind

_log = logger("raftq.server")

FREE_BYTES_MIN: Final = 2 * DISK_RESERVE_BYTES


class DiskPressure:
    """Responds to a shortage of disk space on this node or on its peers."""

    def __init__(
        self, context: NodeContext, operations: Operations, rows: Callable[[], Mapping[str, Row]]
    ) -> None:
        self._rows = rows
        self._ballast = Ballast(context.environment.disk, context.config.ballast_bytes)
        self._shortage: str | None = None
        self._next_slow_check = Micros(0)
        self._context = context
        operations.register(ops.HAS_ROOM, self._handle_has_room)
        context.events.tick.listen(self.check)
        context.events.disk_full.listen(self.disk_full)

    def release_ballast(self) -> None:
        """Delete the ballast file if the disk is exhausted."""
        if self._ballast.release():
            _log.warning("disk exhausted, ballast file deleted", node=self._context.config.name)

    def check(self, now: Micros) -> None:
        """Called periodically."""
        logs = (group.log for group in self._context.host.groups.values())
        shortage = next((log.shortage for log in logs if log.shortage is not None), None)
        if shortage != self._shortage:
            self._shortage = shortage
            if shortage is None:
                _log.warning("log writes resumed", node=self._context.config.name)
            else:
                _log.error("log writes paused", node=self._context.config.name, reason=shortage)
        if shortage is not None:
            self.release_ballast()
        if now >= self._next_slow_check:
            self._next_slow_check = Micros(now + LOW_INTERVAL_MICROS)
            self._ballast.restore()
            self._help_full_followers()

    def _help_full_followers(self) -> None:
        """A follower needs new entries to compact an idle log; see `SpaceReclaimer`."""
        host = self._context.host
        loads = {name: load_of(row.facts) for name, row in self._rows().items()}
        low = self._context.config.tuning.sizes.pressed_bytes
        full = {
            name for name in host.links.up() if (load := loads.get(name)) and load.free_bytes < low
        }
        for group in host.groups.values():
            if not full.isdisjoint(group.nodes.values()):
                group.reclaimer.advance_log()

    def _handle_has_room(self, request: Request[ops.Room], _wanted: ops.Empty) -> None:
        """Handle the internal operation `has_room`: whether this node has the space to lead."""
        request.answer_map({"room": self.has_room()})

    def has_room(self) -> bool:
        is_full = any(group.log.is_full for group in self._context.host.groups.values())
        return not is_full and self._context.environment.disk.free_bytes() >= FREE_BYTES_MIN

    def disk_full(self, group: Group) -> None:
        """Poll the group's other nodes; the first with free space becomes the transferee."""
        body = cbor.encode(ops.HAS_ROOM())
        links = self._context.host.links
        for node in links.up():
            if node in group.nodes.values() and node != self._context.config.name:

                def answered(kind: int, reply: Buffer | RaftqError, node: str = node) -> None:
                    if kind == FrameKind.CONTROLLED and not isinstance(reply, RaftqError):
                        self._space_reported(group, node, ops.HAS_ROOM.decode_reply(reply))

                links.link(node).request(FrameKind.CONTROL, 1, body, answered)

    def _space_reported(self, group: Group, node: str, reply: ops.Room) -> None:
        is_wanted = group.log.is_full and group.raft.transfer_to == NOBODY
        if not reply["room"] or not is_wanted or self._context.stopped:
            return
        if group.leadership_transfer.begin(reachable=[node]):
            _log.warning("disk full, transferring leadership", group=group.group, to=node)
