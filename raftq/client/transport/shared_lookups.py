"""Lets concurrent lookups of one queue share a request, for the client's `Router`.

A response to a request that was sent before a caller began may lack a change that the caller has seen. So such a
caller takes it only in place of a cache entry, and never as proof that the queue does not exist.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from raftq.client.ports import SECOND_US
from raftq.client.transport.pool import ConnectionPool
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import RaftqError

_NEGLIGIBLE_SHARE: Final = 0.1
"""A retry with less of the caller's timeout left would only replace a telling error with a Timeout."""


@dataclass(slots=True)
class _SharedLookup:
    """One request, which is retried `until` a monotonic time, and the callers that wait for it."""

    until: int
    task: asyncio.Task[QueueInfo] = field(init=False)
    is_sent: bool = False
    waiters: dict[asyncio.Future[None], None] = field(default_factory=dict)


class SharedLookups:
    """The lookups in flight that use `fetch`, which takes a queue's name and a timeout in seconds."""

    def __init__(
        self,
        pool: ConnectionPool,
        fetch: Callable[[str, float], Awaitable[QueueInfo]],
        spawn: Callable[[Coroutine[Any, Any, QueueInfo]], asyncio.Task[QueueInfo]],
    ) -> None:
        self._pool = pool
        self._fetch = fetch
        self._spawn = spawn
        self._newest: dict[str, _SharedLookup] = {}

    def forget(self, name: str) -> None:
        """Keep later callers from a request that has already been sent."""
        if name in self._newest and self._newest[name].is_sent:
            del self._newest[name]

    async def get(self, name: str, seconds: float, *, accepts_older: bool = False) -> QueueInfo:
        """Look the queue up. With `accepts_older`, a request from before this call may find it."""
        self._pool.check_loop()
        now = self._pool.outside.clock.monotonic
        until = now() + int(seconds * SECOND_US)
        left = seconds
        while True:
            lookup = self._newest.get(name)
            if lookup is None or lookup.until > until or (lookup.is_sent and not accepts_older):
                lookup = self._start(name, left, until)
            is_older = lookup.is_sent
            await self._wait(name, lookup)
            if lookup.task.cancelled():
                raise self._pool.closed_error()
            error = lookup.task.exception()
            if not isinstance(error, RaftqError):
                return lookup.task.result()
            has_more_time = until - lookup.until > seconds * SECOND_US * _NEGLIGIBLE_SHARE
            should_repeat = has_more_time if error.retriable else is_older
            if not should_repeat:
                # Each caller may change the outcome of its error, and adds to its traceback.
                raise copy(error) from error.__cause__
            accepts_older = False
            left = max(until - now(), 0) / SECOND_US

    def _start(self, name: str, seconds: float, until: int) -> _SharedLookup:
        lookup = self._newest[name] = _SharedLookup(until)

        async def send() -> QueueInfo:
            lookup.is_sent = True
            return await self._fetch(name, seconds)

        lookup.task = self._spawn(send())
        lookup.task.add_done_callback(partial(self._end, name, lookup))
        return lookup

    async def _wait(self, name: str, lookup: _SharedLookup) -> None:
        waiter = asyncio.get_running_loop().create_future()
        lookup.waiters[waiter] = None
        try:
            await waiter
        finally:
            del lookup.waiters[waiter]
            if not lookup.waiters and lookup.task.cancel():
                self._end(name, lookup)

    def _end(self, name: str, lookup: _SharedLookup, _task: object = None) -> None:
        if self._newest.get(name) is lookup:
            del self._newest[name]
        for waiter in lookup.waiters:
            if not waiter.done():
                waiter.set_result(None)
