"""Connects a running task with its worker: an abort goes in, and reports of progress come out.

The task's thread and the worker's share a `JobControl`. A handler process has one of its own for
each job, which `job_relay` keeps in step with the worker's.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Protocol, TypeVar

from raftq.base.env.threads import Promise
from raftq.client.internal.message_copies import BaseMessage

Result = TypeVar("Result")

Report = tuple[float, float | None, Any]
"""The values `done`, `of` and `cursor`. A named tuple would double the cost of a report."""


class Aborted(BaseException):
    """Raised in a task whose job is aborted. Like a cancellation, it passes `except Exception`."""

    def __str__(self) -> str:
        return super().__str__() or "the job was aborted"


class Superseded(BaseException):
    """Raised by `report` in an attempt that has lost its job, which another attempt may already be running.

    Like `Aborted`, it passes `except Exception`. It counts no failure.
    """


class ProgressListener(Protocol):
    """Receives one attempt's progress reports. The task's thread calls it, so it must not block."""

    def reported(self) -> None:
        """Signal that `JobControl.take` has a new report. No further call comes until it is taken."""
        ...

    def previous(self) -> Promise[Report | None]:
        """Look up the last report of the earlier attempts."""
        ...


class JobControl:
    """The abort flag and latest progress of one attempt. Most use neither, so the defaults are on the class."""

    listener: ProgressListener | None = None
    latest: Report | None = None
    has_news = False
    """Whether `latest` has yet to be taken."""
    is_aborted = False
    is_interrupted = False
    """The task has been told of the abort. It is not interrupted again while it cleans up."""
    loss = ""
    """Why the attempt has lost its job, once the task has been told so."""
    _task: asyncio.Task[Any] | None = None

    # --- For the worker ----------------------------------------------------------------------

    def take(self) -> Report | None:
        """Return the latest report. The flag is cleared first, so that no later one is missed."""
        self.has_news = False
        return self.latest

    def abort(self) -> None:
        self.is_aborted = True
        if (task := self._task) is not None:
            with suppress(RuntimeError):  # Its loop has closed.
                task.get_loop().call_soon_threadsafe(self._cancel)

    def post(self, report: Report) -> None:
        self.latest = report
        if not self.has_news and self.listener is not None:
            self.has_news = True
            self.listener.reported()

    # --- Where the task runs -----------------------------------------------------------------

    def raise_if_aborted(self) -> None:
        """Stop an aborted task: by `Aborted`, or by a cancellation if it is async, as everywhere else for it."""
        if not self.is_aborted:
            return
        loop = asyncio._get_running_loop()  # noqa: SLF001 - the form that does not raise.
        if self._task is None:
            self.is_interrupted = True
            raise Aborted
        if loop is None:  # This is a thread that the async task has started.
            raise Aborted
        self.is_interrupted |= asyncio.current_task(loop) is self._task
        raise asyncio.CancelledError

    def raise_if_lost(self, message: BaseMessage) -> None:
        state = message.source.state
        if state is not None and (loss := state.certain_loss(message.offset)):
            self.loss = loss
            raise Superseded(loss)

    def call(self, function: Callable[[], Result]) -> Result:
        """Call a plain task."""
        self.raise_if_aborted()
        result = function()
        self._raise_if_swallowed()
        return result

    async def wait_for(self, work: Awaitable[Result]) -> Result:
        """Await an async task, and turn its cancellation by an abort into `Aborted`."""
        task = self._task = asyncio.current_task()
        assert task is not None
        if self.is_aborted:
            self.abort()
        try:
            result = await work
        except asyncio.CancelledError as cancellation:
            if not self.is_aborted:
                raise
            raise Aborted from cancellation
        finally:
            self._task = None
            if self.is_interrupted:
                task.uncancel()
        self._raise_if_swallowed()
        return result

    def _raise_if_swallowed(self) -> None:
        """Fail a task that has returned after it was told to stop. It has seldom done all its work."""
        if self.is_interrupted:
            raise Aborted
        if self.loss:
            raise Superseded(self.loss)

    def _cancel(self) -> None:
        if self._task is not None and not self.is_interrupted:
            self.is_interrupted = True
            self._task.cancel()


def is_abort(error: BaseException, control: JobControl) -> bool:
    """Return whether the error only says that the job was aborted, and so needs no report."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_abort(each, control) for each in error.exceptions)
    return control.is_aborted and isinstance(error, Aborted)
