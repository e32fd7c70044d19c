"""Lets a node send its own requests from coroutines."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final, cast

from raftq.errors import Busy, RaftqError
from raftq.host.delays.monitor import DelayMonitor
from raftq.limits import MAX_ANSWER_BYTES
from raftq.machine import Buffer
from raftq.metadata import Command, encode
from raftq.server.context import NodeContext
from raftq.server.routing.request import Request
from raftq.server.routing.router import Router
from raftq.wire import cbor, errors
from raftq.wire import operations as ops
from raftq.wire.frames import FrameKind

_TIMEOUT_SECONDS: Final = 3.0


class _Response:
    def __init__(self, delays: DelayMonitor) -> None:
        self._delays = delays
        self._began = delays.clock.monotonic()
        self._is_abandoned = False
        self._arrived = asyncio.Event()
        self._body: bytes | errors.WireError = Busy(
            "another node did not respond in time", outcome="unknown"
        )

    def set(self, kind: int, body: Buffer | RaftqError) -> None:
        if isinstance(body, RaftqError):
            self._body = body
        else:
            self._body = (
                errors.decode_error(bytes(body)) if kind == FrameKind.ERROR else bytes(body)
            )
        if self._is_abandoned and isinstance(self._body, bytes):
            # The limit was too short, so let the next attempt wait longer.
            self._delays.record(self._delays.commits, self._delays.clock.monotonic() - self._began)
        self._arrived.set()

    def _give_up(self) -> None:
        self._is_abandoned = True
        self._arrived.set()

    async def get(self) -> bytes:
        timer = self._delays.call_after(_TIMEOUT_SECONDS, self._give_up)
        try:
            await self._arrived.wait()
        finally:
            timer.cancel()
        if isinstance(self._body, bytes):
            return self._body
        if isinstance(self._body, RaftqError):
            raise self._body
        raise Busy("no leader can be reached; see `raftq cluster status`")


class Calls:
    """Sends requests, and owns the tasks that wait for them. Requests raise RaftqError."""

    def __init__(self, context: NodeContext, router: Router) -> None:
        self._context = context
        self._router = router
        self._tasks: dict[asyncio.Task[None], None] = {}

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` until it ends or the node stops."""
        task = self._context.loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        if self._context.stopped:
            task.cancel()
        return task

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def request(self, kind: int, *parts: Buffer) -> bytes:
        """Send a request to whichever node leads its group."""
        response, body = _Response(self._context.host.delays), memoryview(b"".join(parts))
        self._router.submit_internal(
            Request(kind, body, lambda kind, parts: response.set(kind, b"".join(parts)))
        )
        return await response.get()

    async def call(self, fields: ops.Call[ops.Reply]) -> ops.Reply:
        """Run a CONTROL operation on whichever node executes it."""
        body = await self.request(FrameKind.CONTROL, cbor.encode(fields))
        return cast("ops.Reply", cbor.decode(body, max_bytes=MAX_ANSWER_BYTES))

    async def propose(self, command: Command) -> None:
        fields = ops.PROPOSE_METADATA(command=encode(command))
        await self.request(FrameKind.CONTROL, cbor.encode(fields))

    async def peer(self, node: str, fields: ops.Call[ops.Reply]) -> ops.Reply:
        """Call a node-only operation on one peer."""
        host = self._context.host
        response, link = _Response(host.delays), host.links.link(node)
        link.request(FrameKind.CONTROL, 1, cbor.encode(fields), response.set)
        return cast("ops.Reply", cbor.decode(await response.get()))
