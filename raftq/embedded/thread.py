"""Runs an embedded node on its own thread, and turns its coroutines into blocking calls for `with Node()`."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from functools import partial, wraps
from typing import Any, Final, TypeVar

from raftq.base.env.loop import StandardLoop
from raftq.base.env.process import after_fork, never_finalize, process_id
from raftq.base.env.threads import Promise, RealThread, current_hub
from raftq.base.task_groups import cancel_all, start_task
from raftq.embedded.runtime import ASK_SECONDS, NOT_RUNNING, BoundAddresses, LoopRuntime
from raftq.errors import ConnectionFailed, InvalidArgument, Timeout

Result = TypeVar("Result")

STATUS_SECONDS: Final = 10.0
_POLL_SECONDS: Final = 0.05
_NO_RESPONSE: Final = "the node's thread does not respond"

_running: set["ThreadRuntime"] = set()
after_fork(lambda: never_finalize(list(_running)))


def blocking(function: Callable[..., Coroutine[Any, Any, Result]]) -> Callable[..., Result]:
    """Wrap a coroutine function so that each call runs to completion on a private loop."""

    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Result:
        # Servers import applications inside their loop, which is blocked until this returns.
        # Under gevent, a loop on this thread would be seen by every greenlet.
        if asyncio._get_running_loop() is not None or current_hub() is not None:  # noqa: SLF001
            return _run_beside(function(*arguments, **options))
        with asyncio.Runner(loop_factory=StandardLoop) as runner:
            return runner.run(function(*arguments, **options))

    return call


def _run_beside(work: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine on another thread. An exception in the caller cancels it."""
    loop, result = StandardLoop(), Promise[Result]()
    task = loop.create_task(work)

    def run() -> Result:
        with closing(loop):
            return loop.run_until_complete(task)

    RealThread(partial(result.resolve, run), name="raftq-call")
    try:
        return result.result()
    finally:
        with suppress(RuntimeError):  # The loop has ended.
            loop.call_soon_threadsafe(task.cancel)


class ThreadRuntime:
    """Runs a `LoopRuntime` on a private loop. A forked child cannot stop or inspect it."""

    def __init__(self, inner: LoopRuntime) -> None:
        self._inner = inner
        self._owner = process_id()
        # Not uvloop: listening starts its thread pool, which crashes a forked child at exit.
        self._loop = StandardLoop()
        self._thread: RealThread | None = None
        self._stopping = asyncio.Event()
        self._started: Promise[BoundAddresses] = Promise()
        self._failed: Promise[BaseException] = Promise()

    def _run(self) -> None:
        _running.add(self)
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._serve())
        finally:
            _running.discard(self)

    async def _serve(self) -> None:
        try:
            failure = await self._inner.serve(self._started.set_result, self._stopping)
        except BaseException as error:
            failure = error
            if not self._started.is_done:
                self._started.set_exception(error)
        if failure is not None:
            self._failed.set_result(failure)

    def _call_soon(self, callback: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # The loop has ended.
            self._loop.call_soon_threadsafe(callback)

    @property
    def is_running(self) -> bool:
        return self._inner.is_running

    async def start(self) -> BoundAddresses:
        self._thread = RealThread(self._run, name="raftq-node")
        return await self._started.get()

    def _check_not_forked(self) -> None:
        if self._owner != process_id():
            raise InvalidArgument(
                'the node runs on a thread of the parent process; use run_in="process" to inspect it after a fork'
            )

    def not_ready(self) -> list[str]:
        self._check_not_forked()
        reasons: Promise[list[str]] = Promise()
        self._call_soon(partial(reasons.resolve, self._inner.not_ready))
        for _ in range(round(STATUS_SECONDS / _POLL_SECONDS)):
            if self._thread is None or self._thread.ended.is_done:
                return [NOT_RUNNING]
            if reasons.wait(_POLL_SECONDS):
                return reasons.result()
        return [_NO_RESPONSE]

    async def ask(self, question: str) -> Any:
        self._check_not_forked()
        answer: Promise[Any] = Promise()

        def finish(task: asyncio.Task[Any]) -> None:
            if not task.cancelled():
                answer.resolve(task.result)

        def begin() -> None:
            self._loop.create_task(self._inner.ask(question)).add_done_callback(finish)

        self._call_soon(begin)
        assert self._thread is not None
        ends = [start_task(answer.get()), start_task(self._thread.ended.get())]
        try:
            await asyncio.wait(ends, timeout=ASK_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_all(ends)
        if answer.is_done:
            return answer.result()
        if self._thread.ended.is_done:
            raise ConnectionFailed(NOT_RUNNING)
        raise Timeout(_NO_RESPONSE)

    async def failed(self) -> BaseException:
        return await self._failed.get()

    async def stop(self) -> None:
        if self._owner == process_id() and self._thread is not None:
            self._call_soon(self._stopping.set)
            await self._thread.ended.get()
            self._thread.join()

    def kill(self) -> None:
        if self._owner == process_id() and self._thread is not None:
            self._call_soon(self._inner.kill)
            self._call_soon(self._stopping.set)
            self._thread.join()
