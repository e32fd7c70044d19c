"""Lets a coroutine on a node make a request through the router, and await its response.

The relay of moved partitions makes such requests on behalf of a client, and the node also for itself.
"""

import asyncio

from raftq.base.wire.errors import decode_error
from raftq.base.wire.frames import FrameKind
from raftq.broker.server.routing.request import Request
from raftq.log.machine import Buffer


class Subrequest:
    """A request made as the user of `parent`. The caller passes `request` to the router or to a handler."""

    def __init__(self, parent: Request | None, kind: int, *parts: Buffer) -> None:
        self.response: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
        self.request: Request = Request(kind, memoryview(b"".join(parts)), self._answered)
        self.request.is_internal = True
        if parent is not None:
            self.request.user_id, self.request.principal = parent.user_id, parent.principal
            self.request.metadata = parent.metadata
            self.request.recipient = parent.recipient
            self.request.parent = parent
            # Otherwise this request could wait for memory that its own parent holds.
            parent.free_memory()
            if kind in {FrameKind.RECEIVE, FrameKind.CONTROL}:  # These may wait for memory.
                parent.on_cancel = self.request.cancel

    def _answered(self, kind: int, parts: tuple[Buffer, ...]) -> None:
        if not self.response.done():
            self.response.set_result((kind, b"".join(parts)))

    async def body(self) -> memoryview:
        """Wait for the response and return its body. Raises: the WireError that came back."""
        kind, body = await self.response
        if kind == FrameKind.ERROR:
            raise decode_error(body)
        return memoryview(body)
