"""The common part of publishers and consumers that wrap a client library."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from raftq.errors import ConnectionFailed


class ClientLink:
    """Holds the callbacks of `peer.Publisher` and `peer.Consumer`, and background tasks."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self.acknowledged: Callable[[int], None] = lambda _count: None
        self.received: Callable[[list[bytes]], None] = lambda _bodies: None
        self.ended: asyncio.Future[None] = self._loop.create_future()

    def fail(self, reason: object) -> None:
        """End the link. Only the first reason is kept."""
        if not self.ended.done():
            self.ended.set_exception(self._error(reason))
            self.ended.exception()  # It is fine if nobody waits for it.

    def _error(self, reason: object) -> BaseException:
        return ConnectionFailed(str(reason) or repr(reason))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a task whose failure ends the link."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            self.fail(error)

    async def close(self) -> None:
        self.ended.cancel()
        for task in self._tasks:
            task.cancel()
