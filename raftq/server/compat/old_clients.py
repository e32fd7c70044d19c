"""Counts the connected clients that are too old to follow a change of a queue.

Clients of release 0.1.0 do not notice that a queue has grown into another group. Those up to 0.2.0
could not settle their messages after a queue's exact move to another cluster.
"""

from collections.abc import Callable
from dataclasses import dataclass

from raftq import levels
from raftq.ids import QueueId
from raftq.metadata import Queue
from raftq.observability.logs import logger
from raftq.server.routing.dispatcher import serves
from raftq.server.routing.server_call import ServerCall
from raftq.wire import operations as ops

_log = logger("raftq.server")


@dataclass
class OldClients:
    """Adds up the counts of all linked nodes. The two functions give this node's."""

    missing_growth: Callable[[], int]
    missing_move: Callable[[QueueId], int]

    async def would_miss_new_group(self, call: ServerCall, queue: Queue) -> bool:
        """Every old client counts, because it may have cached the queue over an earlier connection."""
        count = self.missing_growth()
        if levels.GROWTH.at(call.context.host.identity.level):
            replies = await call.cluster.all_peers(ops.OLD_CONSUMERS(queue=queue.queue))
            count += sum(reply["count"] for reply in replies)
        if count:
            _log.warning("old clients keep a growing queue in its groups", queue=queue.name)
        return count > 0

    @serves(ops.OLD_CONSUMERS)
    async def _old_consumers(self, _call: ServerCall, _fields: ops.OfQueueId) -> ops.Count:
        return {"count": self.missing_growth()}

    @serves(ops.OLD_RECEIVERS)
    async def _old_receivers(self, call: ServerCall, fields: ops.GetReceivers) -> ops.Receivers:
        count = self.missing_move(fields["id"])
        if levels.RECEIVER_COUNTS.at(call.context.host.identity.level):
            replies = await call.cluster.all_peers(ops.NODE_OLD_RECEIVERS(id=fields["id"]))
            count += sum(reply["count"] for reply in replies)
        return {"count": count}

    @serves(ops.NODE_OLD_RECEIVERS)
    async def _here(self, _call: ServerCall, fields: ops.GetReceivers) -> ops.Receivers:
        return {"count": self.missing_move(fields["id"])}
