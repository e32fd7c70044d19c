"""Counts the connected clients that are too old to follow a change of a queue.

Clients of release 0.1.0 do not notice that a queue has grown into another group. Those up to 0.2.0
could not settle their messages after a queue has moved to another cluster with its deliveries.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final

from raftq.base import levels
from raftq.base.ids import QueueId
from raftq.base.observability.logs import logger
from raftq.base.wire import operations as ops
from raftq.base.wire.handshake import FILTERS, GROWTH, LEVELS, PLACEMENT
from raftq.broker.metadata import Queue
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall

_log = logger("raftq.server")

_QUEUES_MAX: Final = 1_000


class ClientAge:
    """What the client of one connection does not follow, by the features of its HELLO."""

    def __init__(self, features: Collection[str] = (FILTERS, GROWTH, LEVELS, PLACEMENT)) -> None:
        self.ignores_growth = GROWTH not in features
        self.knows_filters = FILTERS in features
        self.knows_levels = LEVELS in features
        self.ignores_moves = PLACEMENT not in features
        self.queues: dict[int, None] = {}
        """The last queues that it has received or leased from, if it does not follow moves."""

    def receives_from(self, queue: object) -> None:
        if self.ignores_moves and isinstance(queue, int):
            self.queues.pop(queue, None)
            self.queues[queue] = None
            if len(self.queues) > _QUEUES_MAX:
                del self.queues[next(iter(self.queues))]


@dataclass
class OldClients:
    """Adds up the counts of all linked nodes."""

    connected: Callable[[], Iterable[ClientAge]]
    """This node's clients."""

    def _missing_growth(self) -> int:
        return sum(each.ignores_growth for each in self.connected())

    def _missing_move(self, queue: QueueId) -> int:
        return sum(queue in each.queues for each in self.connected())

    async def would_miss_new_group(self, call: ServerCall, queue: Queue) -> bool:
        """Whether a connected client would not notice that the queue has grown into another group.

        Every old client counts, because it may have cached the queue over an earlier connection.
        """
        count = self._missing_growth()
        if levels.GROWTH.at(call.context.host.identity.level):
            replies = await call.cluster.all_peers(ops.OLD_CONSUMERS(queue=queue.queue))
            count += sum(reply["count"] for reply in replies)
        if count:
            _log.warning("old clients keep a growing queue in its groups", queue=queue.name)
        return count > 0

    @serves(ops.OLD_CONSUMERS)
    async def _old_consumers(self, _call: ServerCall, _fields: ops.OfQueueId) -> ops.Count:
        return {"count": self._missing_growth()}

    @serves(ops.OLD_RECEIVERS)
    async def _old_receivers(self, call: ServerCall, fields: ops.GetReceivers) -> ops.Receivers:
        count = self._missing_move(fields["id"])
        if levels.RECEIVER_COUNTS.at(call.context.host.identity.level):
            replies = await call.cluster.all_peers(ops.NODE_OLD_RECEIVERS(id=fields["id"]))
            count += sum(reply["count"] for reply in replies)
        return {"count": count}

    @serves(ops.NODE_OLD_RECEIVERS)
    async def _here(self, _call: ServerCall, fields: ops.GetReceivers) -> ops.Receivers:
        return {"count": self._missing_move(fields["id"])}
