"""The threads of simulated processes, on which workers run plain (`def`) tasks.

They are real threads that take turns with the loop: a callback lets one run, and waits until it blocks or ends.
So the order of all steps depends only on the seed, and a paused or dead process's threads stand still.
A thread is never preempted, so a race between two statements that do not block goes unseen.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final
from unittest.mock import patch

from raftq.base.env import ambient
from raftq.base.env.threads import Promise


class _RunEnded(BaseException):
    """Unwinds a thread that is still blocked at the end of the run."""


class _Current(threading.local):
    thread: "_SimThread | None" = None


_current: Final = _Current()


class _SimThread:
    """Runs one function in the calling process. It is in `blocked` from its start until its end."""

    def __init__(self, work: Callable[[], None], blocked: list["_SimThread"]) -> None:
        self._work = work
        self._blocked = blocked
        self._loop = asyncio.get_running_loop()
        self._context = ambient.empty_context()
        self._own_turn = threading.Semaphore(0)
        self._loops_turn = threading.Semaphore(0)
        self._has_run_ended = False
        self._error: BaseException | None = None
        self._loop.call_soon(self._start, context=self._context)

    def _start(self) -> None:
        self._blocked.append(self)
        threading.Thread(target=self._context.copy().run, args=(self._serve,), daemon=True).start()
        self._take_turn()

    def _take_turn(self) -> None:
        self._own_turn.release()
        self._loops_turn.acquire()
        if self._error is not None:
            raise self._error

    def _serve(self) -> None:
        self._own_turn.acquire()
        _current.thread = self
        asyncio._set_running_loop(self._loop)  # noqa: SLF001 - a simulated client has no loop of its own.
        try:
            self._work()
        except BaseException as error:
            self._error = error
        self._blocked.remove(self)
        self._loops_turn.release()

    def wake(self) -> None:
        self._loop.call_soon(self._take_turn, context=self._context)

    def block(self) -> None:
        """Let the loop go on until `wake`."""
        if not self._has_run_ended:
            self._loops_turn.release()
            self._own_turn.acquire()
        if self._has_run_ended:
            raise _RunEnded

    def unwind(self) -> None:
        self._has_run_ended = True
        with suppress(_RunEnded):
            self._take_turn()


class _SimPool:
    """Stands in for a worker's pool. The worker itself submits no more work than it has slots."""

    def __init__(self, blocked: list[_SimThread], _size: int) -> None:
        self._blocked = blocked

    def submit(self, work: Callable[[], None]) -> None:
        _SimThread(work, self._blocked)

    def close(self) -> None:
        """Do nothing, because no thread is idle."""


def _wait(promise: Promise[Any], seconds: float | None = None) -> bool:
    if not promise.is_done:
        thread = _current.thread
        assert thread is not None, "the simulator's loop cannot block; await the call's async form"
        assert seconds is None, "a simulated thread waits without a timeout"
        promise._block(thread.wake, thread.block)  # noqa: SLF001 - this replaces a method of the class.
    return True


def sleep(seconds: float) -> None:
    """Block the calling simulated thread."""
    woken = Promise[None]()
    asyncio.get_running_loop().call_later(seconds, woken.set_result, None)
    woken.wait()


@contextmanager
def simulated_threads() -> Iterator[None]:
    """Give workers simulated threads during the block, which must end before the loop closes."""
    blocked: list[_SimThread] = []
    with (
        patch("raftq.worker.handlers.HandlerThreads", partial(_SimPool, blocked)),
        patch.object(Promise, "wait", _wait),
    ):
        try:
            yield
        finally:
            for thread in blocked.copy():
                thread.unwind()
