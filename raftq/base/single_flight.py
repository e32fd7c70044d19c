"""Lets concurrent callers share one lookup or opening, so that a thousand first calls cost as much as one.

Rules:

1. The work runs in a task of its own, which is cancelled with its last waiter. So a cancelled caller
   fails no other, and nothing is left running for nobody.
2. A caller that joined after the work began tries once more after an error, for the rest of its own
   timeout. The error may be older than its call, such as that a queue does not exist.
3. Waiters wake in the order of their calls, so that their messages keep that order.
4. Only callers on one event loop share work. A forked child would wait for its parent's for ever.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Generic, TypeVar

from raftq.base.outcomes import own_copy
from raftq.errors import RaftqError, Timeout

Result = TypeVar("Result")


class _SharedWork(Generic[Result]):
    """One run of the work, and the callers that wait for it."""

    def __init__(self, work: Callable[[], Awaitable[Result]]) -> None:
        self.has_begun = False
        self.waiters: dict[asyncio.Future[Result], None] = {}
        self.task = asyncio.create_task(self._run(work))

    async def _run(self, work: Callable[[], Awaitable[Result]]) -> None:
        self.has_begun = True
        try:
            result = await work()
        except Exception as error:
            for waiter in self.waiters:
                if not waiter.done():
                    waiter.set_exception(own_copy(error))
        else:
            for waiter in self.waiters:
                if not waiter.done():
                    waiter.set_result(result)

    async def wait(self) -> Result:
        waiter: asyncio.Future[Result] = self.task.get_loop().create_future()
        self.waiters[waiter] = None
        try:
            return await waiter
        except asyncio.CancelledError:
            if len(self.waiters) == 1:
                self.task.cancel()
            raise
        finally:
            del self.waiters[waiter]
            del waiter  # Its error refers to this frame; a cycle would keep the client open.


class SingleFlight(Generic[Result]):
    """Runs idempotent work once for all concurrent callers with one key. It caches nothing."""

    def __init__(self) -> None:
        self._running: dict[Hashable, _SharedWork[Result]] = {}

    async def run(
        self, key: Hashable, work: Callable[[], Awaitable[Result]], *, seconds: float, accepts_older: bool = True
    ) -> Result:
        """Return the result of `work`, or of the key's work in progress. `seconds` is the caller's timeout.

        Without `accepts_older`, only work that begins after this call counts, so it sees every earlier change.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        shared = self._join((loop, key), work)
        if shared.has_begun and not accepts_older:
            shared = self._start((loop, key), work)
        if not shared.has_begun:
            return await shared.wait()
        try:
            return await shared.wait()
        except RaftqError as older_error:
            limit = asyncio.timeout_at(deadline)
            try:
                async with limit:
                    return await self._join((loop, key), work).wait()
            except TimeoutError:
                if not limit.expired():
                    raise
            if older_error.retriable:
                raise
            raise Timeout(f"no response within {seconds:g} s", outcome="not_applied") from None

    def _join(self, key: Hashable, work: Callable[[], Awaitable[Result]]) -> _SharedWork[Result]:
        shared = self._running.get(key)
        if shared is None or shared.task.done() or shared.task.cancelling():
            return self._start(key, work)
        return shared

    def _start(self, key: Hashable, work: Callable[[], Awaitable[Result]]) -> _SharedWork[Result]:
        shared = self._running[key] = _SharedWork(work)
        shared.task.add_done_callback(partial(self._on_end, key, shared))
        return shared

    def _on_end(self, key: Hashable, shared: _SharedWork[Result], _: object) -> None:
        if self._running.get(key) is shared:
            del self._running[key]
        for waiter in shared.waiters:
            waiter.cancel()  # It still waits only if someone else has cancelled the task.
