"""Finds the clients that could not settle their messages after a queue's exact move to another cluster."""

from collections.abc import Callable

from raftq import levels
from raftq.errors import Busy, RaftqError
from raftq.ids import QueueId
from raftq.machine import Buffer
from raftq.server.context import NodeContext
from raftq.server.routing.operations import Operations
from raftq.server.routing.request import Request
from raftq.wire import cbor
from raftq.wire import operations as ops
from raftq.wire.frames import FrameKind


class OldReceivers:
    """Handles `old_receivers` and `node_old_receivers`. `count` gives this node's number."""

    def __init__(
        self, context: NodeContext, operations: Operations, count: Callable[[QueueId], int]
    ) -> None:
        self._context = context
        self._count = count
        operations.register(ops.OLD_RECEIVERS, self._everywhere)
        operations.register(ops.NODE_OLD_RECEIVERS, self._here)

    def _here(self, request: Request[ops.Receivers], fields: ops.GetReceivers) -> None:
        request.answer_map({"count": self._count(fields["id"])})

    def _everywhere(self, request: Request[ops.Receivers], fields: ops.GetReceivers) -> None:
        host = self._context.host
        peers = list(host.links.up()) if levels.RECEIVER_COUNTS.at(host.identity.level) else []
        counts: list[int] = []

        def counted(count: int) -> None:
            counts.append(count)
            if len(counts) > len(peers):
                request.answer_map({"count": sum(counts)})

        def received(kind: int, body: Buffer | RaftqError) -> None:
            if kind == FrameKind.CONTROLLED and not isinstance(body, RaftqError):
                counted(ops.NODE_OLD_RECEIVERS.decode_reply(body)["count"])
            elif not request.is_answered:
                request.fail(Busy("a node did not respond; retry", retry_after=0.1))

        counted(self._count(fields["id"]))
        body = cbor.encode(ops.NODE_OLD_RECEIVERS(id=fields["id"]))
        for peer in peers:
            host.links.link(peer).request(FrameKind.CONTROL, 1, body, received)
