"""Lets the nodes that are about to be stopped learn of each other, so that they do not break a quorum together.

The command line (`cli/cluster/stopping.py`) calls `announce_stop` before a node is stopped. That leaves a
notice on the node, and returns all nodes that have one.

Each node keeps only its own notice, in memory, so a restart clears it and a new leader loses none.
A notice is stored before the others are read. So of two callers, at least one sees the other's.
"""

from dataclasses import dataclass
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.broker.server.routing.calls import NodeCalls
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall

NOTICE_US: Final = 60 * SECOND
"""Longer than a node takes to exit. A node that still runs by then is not being stopped."""


@dataclass
class StopNotices:
    """This node's notice, and the operation that collects all of them."""

    calls: NodeCalls
    _is_leaving: bool = False
    _expires_at: int | None = None

    @serves(ops.ANNOUNCE_STOP)
    async def _announce(self, call: ServerCall, fields: ops.AnnounceStop) -> ops.Stops:
        host = call.context.host
        nodes = [*host.links.up(), host.identity.name]
        named = [node for node in nodes if node == fields["name"]]
        await self.calls.responding(named, ops.STOP_NOTICE(is_leaving=fields["is_leaving"]))
        notices = await self.calls.responding(nodes, ops.STOP_NOTICE(is_leaving=None))
        return {
            "announced": sorted(n for n in notices if notices[n]["is_leaving"] is not None),
            "leaving": sorted(n for n in notices if notices[n]["is_leaving"]),
        }

    @serves(ops.STOP_NOTICE)
    async def _notice(self, call: ServerCall, fields: ops.StopNotice) -> ops.StopNotice:
        now = call.context.now()
        if (is_leaving := fields["is_leaving"]) is not None:
            self._is_leaving, self._expires_at = is_leaving, now + NOTICE_US
        is_current = self._expires_at is not None and now < self._expires_at
        return {"is_leaving": self._is_leaving if is_current else None}
