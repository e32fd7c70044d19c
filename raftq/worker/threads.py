"""A worker's thread pools: one for plain (not async) handlers, and one for what async ones pass to `to_thread`."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from queue import SimpleQueue
from typing import Any, Final

from raftq.worker.logs import log

thread_calls: Final[ContextVar[set[Future[Any]] | None]] = ContextVar("raftq_thread_calls", default=None)
"""The unfinished calls that the current job has passed to the default executor, if it keeps track of them."""


class TrackingExecutor(ThreadPoolExecutor):
    """The default executor of the handlers' event loop. It notes each call in the caller's `thread_calls`."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = super().submit(fn, *args, **kwargs)
        if (calls := thread_calls.get()) is not None:
            calls.add(future)
            future.add_done_callback(calls.discard)
        return future


class HandlerThreads:
    """A pool of at most `size` threads. They are daemons, so a hung handler cannot keep the process alive.

    The last idle thread starts another when it takes work. `submit` starts none, because that waits
    for busy threads, and its caller must keep extending visibility timeouts meanwhile.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._work: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._counting = threading.Lock()
        self._started = 0
        self._busy = 0
        self._start_thread()

    def submit(self, work: Callable[[], None]) -> None:
        self._work.put(work)

    def close(self) -> None:
        """Let each thread end once it is idle."""
        self._work.put(None)

    def _start_thread(self) -> None:
        name = f"raftq-worker-{self._started}"
        threading.Thread(target=self._serve, name=name, daemon=True).start()
        self._started += 1

    def _serve(self) -> None:
        while work := self._work.get():
            if self._started == self._size:
                work()
                continue
            self._keep_one_idle()
            work()
            with self._counting:
                self._busy -= 1
        self.close()  # Passes the signal on to the next thread.

    def _keep_one_idle(self) -> None:
        with self._counting:
            self._busy += 1
            if self._busy == self._started < self._size:
                try:
                    self._start_thread()
                except RuntimeError as error:
                    log.warning("only %d handlers can run at once: %s", self._started, error)
