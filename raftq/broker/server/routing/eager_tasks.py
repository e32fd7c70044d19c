"""Runs the coroutines of CONTROL handlers without the delays of an asyncio task.

A task starts, and resumes, in a later iteration of the event loop. By then a group may have applied
further entries, and a later request may have overtaken it. An `EagerTask` starts at once and resumes
inside `EagerSignal.set`, so a handler sees the state exactly at its entry, as a callback would.

It can also await asyncio's futures, events, locks and sleeps. It is not the `current_task`, so it
must not use `asyncio.timeout`, `wait_for` or `TaskGroup`, which cancel that.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

_Value = TypeVar("_Value")


class EagerSignal(asyncio.Future[_Value]):
    """A value that one coroutine waits for. An error is a value too, so none goes unretrieved."""

    resume: Callable[[], None] | None = None

    def set(self, value: _Value) -> None:
        """Set the value, unless it is set already. A waiting `EagerTask` runs before this returns."""
        if not self.done():
            self.set_result(value)
            resume, self.resume = self.resume, None
            if resume is not None:
                resume()


class EagerTasks:
    """Owns running coroutines. They handle their own exceptions."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.running: dict[EagerTask, None] = {}
        self.is_cancelled = False

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` up to its first wait before returning."""
        task = EagerTask(self, work)
        self.running[task] = None
        task.step()

    def cancel(self) -> None:
        """Raise CancelledError in all that wait, and from now on in each that begins to."""
        self.is_cancelled = True
        for task in list(self.running):
            task.cancel()


class EagerTask:
    """One coroutine, and the future that it is waiting for."""

    __slots__ = ("_awaited", "_tasks", "_work")

    def __init__(self, tasks: EagerTasks, work: Coroutine[Any, Any, None]) -> None:
        self._tasks = tasks
        self._work = work
        self._awaited: asyncio.Future[Any] | None = None

    def step(self, error: BaseException | None = None) -> None:
        self._awaited = None
        try:
            awaited = self._work.send(None) if error is None else self._work.throw(error)
        except BaseException as end:
            del self._tasks.running[self]
            if isinstance(end, (StopIteration, asyncio.CancelledError)):
                return
            raise
        if awaited is None:  # `asyncio.sleep(0)` yields no future.
            awaited = EagerSignal[None](loop=self._tasks.loop)
            self._tasks.loop.call_soon(awaited.set, None)
        # A task does the same, so that others can await the future too.
        awaited._asyncio_future_blocking = False  # noqa: SLF001
        self._awaited = awaited
        if self._tasks.is_cancelled:
            self.cancel()
        elif isinstance(awaited, EagerSignal):
            awaited.resume = self.step
        else:
            awaited.add_done_callback(self._wake)

    def _wake(self, future: asyncio.Future[Any]) -> None:
        if future is self._awaited:
            self.step()
        elif not future.cancelled():
            future.exception()  # A cancelled `gather` ends with one, which asyncio would log.

    def cancel(self) -> None:
        if self._awaited is not None:
            self._awaited.cancel()
            self.step(asyncio.CancelledError())
