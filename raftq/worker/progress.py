"""Rate-limits the writes of the progress that a running task reports.

An attempt's first report is stored after a moment, then one a second, and the last before the job is settled.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, Protocol

from raftq.base.env import ambient
from raftq.base.env.threads import Promise
from raftq.errors import RaftqError, StaleReceipt
from raftq.worker.control import JobControl, Report

WRITE_SECONDS: Final = 1.0
FIRST_WRITE_SECONDS: Final = 0.1
"""A job that ends sooner needs only the write of its last report, and does not wait for an earlier one."""


class ProgressStore(Protocol):
    """Where one attempt's reports go. It raises `RaftqError` only if another try may succeed."""

    async def previous(self) -> Report | None: ...
    async def write(self, report: Report, *, has_ended: bool) -> None: ...


class ProgressWriter:
    """Writes one attempt's reports on the client's loop. It costs nothing for a job that reports none."""

    def __init__(
        self, control: JobControl, open_store: Callable[[], ProgressStore], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._control = control
        self._open_store = open_store
        self._loop = loop
        self._tasks: set[asyncio.Task[None]] = set()
        self._stored: Report | None = None
        self._is_closed = False

    @cached_property
    def _store(self) -> ProgressStore:
        return self._open_store()

    @cached_property
    def _lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    def reported(self) -> None:
        with suppress(RuntimeError):  # The worker has stopped.
            self._start(self._write_paced)

    def previous(self) -> Promise[Report | None]:
        promise = Promise[Report | None]()
        self._start(lambda: self._load_previous(promise))
        return promise

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        def start() -> None:
            task = self._loop.create_task(work())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        self._loop.call_soon_threadsafe(start, context=ambient.empty_context())

    async def _load_previous(self, promise: Promise[Report | None]) -> None:
        try:
            promise.set_result(await self._store.previous())
        except Exception as error:
            promise.set_exception(error)
        finally:
            if not promise.is_done:
                promise.set_exception(StaleReceipt("the job's worker has stopped"))

    async def _write_paced(self) -> None:
        if self._stored is None:
            await asyncio.sleep(FIRST_WRITE_SECONDS)
        async with self._lock:
            while not self._is_closed and self._control.take() is not self._stored:
                await self._try_to_write(has_ended=False)
                await asyncio.sleep(WRITE_SECONDS)
                if self._control.has_news:  # The task that this has started takes over.
                    return

    async def _try_to_write(self, *, has_ended: bool) -> bool:
        report = self._control.latest
        assert report is not None
        try:
            await self._store.write(report, has_ended=has_ended)
        except RaftqError:
            return False
        self._stored = report
        return True

    async def close(self, seconds: float, *, has_ended: bool) -> bool:
        """Store the last report, and return whether that was done in time."""
        self._is_closed = True
        if self._control.latest is None:
            return True
        if self._control.latest is self._stored and not has_ended:
            return True
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not await self._try_to_write(has_ended=has_ended):  # noqa: ASYNC110
                    await asyncio.sleep(WRITE_SECONDS)
                return True
        return False
