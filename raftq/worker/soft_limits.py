"""Implements `soft_time_limit`: a job that takes too long gets a `TimeoutError`, so that it can clean up.

A synchronous function is interrupted by a signal, which Python handles only on the main thread. An
awaitable is cancelled. Both log where the job is at that time, because the job may catch the
error, or be in native code that never sees it.
"""

import asyncio
import signal
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Final, TypeVar

from raftq.base.env.threads import is_patched
from raftq.base.text.display import escape
from raftq.worker.worker_log import log

Result = TypeVar("Result")


class _Interruption(threading.local):
    """Remembers, for each thread, the soft limit's error, so that `reraising_soft_limit` can raise it again."""

    error: TimeoutError | None = None
    """What the soft limit has raised in the job that this thread is running."""


_interruption: Final = _Interruption()

before_expiry: Final[list[Callable[[], None]]] = []
"""Called on any thread, just before a job of this process is interrupted."""


@contextmanager
def reraising_soft_limit() -> Iterator[None]:
    """Wrap library code that catches every exception. The job would otherwise run past its limit."""
    before = _interruption.error
    yield
    error = _interruption.error
    if error is not None and error is not before:
        raise error


def can_interrupt_here() -> bool:
    return threading.current_thread() is threading.main_thread() and not is_patched()


class SoftLimit:
    """The limit of one attempt, counted from now. `name` is what the log calls the job."""

    def __init__(self, seconds: float, name: str) -> None:
        self._seconds = seconds
        self._name = name
        self._deadline = time.monotonic() + seconds
        self._is_calling = False
        self._has_expired = False

    def call(self, function: Callable[[], Result]) -> Result:
        """Call a plain function. This needs `can_interrupt_here`."""
        # Jobs use SIGALRM themselves, and debuggers the user signals. The handler stays installed
        # afterwards, because the default action of a signal that arrives late ends the process.
        signal.signal(signal.SIGVTALRM, self._interrupt)
        timer = threading.Timer(self._seconds_left(), self._expire, [threading.get_ident()])
        timer.daemon = True
        try:
            self._is_calling = True
            timer.start()
            return function()
        finally:
            self._is_calling = False
            _interruption.error = None
            timer.cancel()

    def _expire(self, thread: int) -> None:
        stack = traceback.extract_stack(sys._current_frames().get(thread))  # noqa: SLF001
        if self._is_calling:
            _announce_expiry()
            self._has_expired = True
            # The signal comes first, because the job may hang while it holds a log handler's lock.
            signal.pthread_kill(thread, signal.SIGVTALRM)
            self._report(stack)

    def _interrupt(self, _number: int, _frame: FrameType | None) -> None:
        """Handle the signal by raising the `TimeoutError`, unless it was meant for an earlier job."""
        if self._is_calling and self._has_expired:
            self._is_calling = False
            error = _interruption.error = self._error()
            raise error

    async def wait_for(self, work: Awaitable[Result]) -> Result:
        """Await `work`, and cancel it at the limit."""
        loop = asyncio.get_running_loop()
        timeout = asyncio.timeout(None)

        def expire() -> None:
            _announce_expiry()
            self._report(_stack_of(work))
            timeout.reschedule(loop.time())

        timer = loop.call_later(self._seconds_left(), expire)
        try:
            async with timeout:
                return await work
        except TimeoutError as error:
            if timeout.expired():
                raise self._error() from error.__cause__
            raise
        finally:
            timer.cancel()

    def _seconds_left(self) -> float:
        return max(self._deadline - time.monotonic(), 0.0)

    def _error(self) -> TimeoutError:
        return TimeoutError(f"exceeded its soft_time_limit of {self._seconds:g} s")

    def _report(self, stack: traceback.StackSummary) -> None:
        log.warning(
            "%s has exceeded its soft_time_limit of %g s, at:\n%s",
            escape(self._name),
            self._seconds,
            escape("".join(stack.format()).rstrip(), keep="\n"),
        )


def _announce_expiry() -> None:
    for callback in before_expiry:
        with suppress(OSError):  # A job that has used up the descriptors must still be interrupted.
            callback()


def _stack_of(coroutine: Any) -> traceback.StackSummary:
    """The frames of a suspended coroutine and of those that it awaits, outermost first."""
    frames = []
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        frames.append((frame, frame.f_lineno))
        coroutine = coroutine.cr_await
    return traceback.StackSummary.extract(frames)
