"""Dedicated threads for the calls that block on a disk.

The loop's thread queues (work, done). A worker runs the work and appends (done, error) to a deque.
Only the first completion wakes the loop, which then delivers all that have accumulated.

Rules

1. `done` is called exactly once for each submit, on the loop's thread.
2. A thread is started only when all existing ones are busy, up to the limit. Threads are daemons,
   so that a hung disk cannot keep the process from exiting.
3. `close` waits for all submitted work and delivers its completions.
"""

import asyncio
import collections
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftq.base.env.threads import RealThread, unpatched

if TYPE_CHECKING:
    from queue import SimpleQueue

Work = Callable[[], object]
Done = Callable[[OSError | None], None]


def deliver(loop: asyncio.AbstractEventLoop, done: Done, error: OSError | None) -> None:
    """Call `done`. An exception in one completion must not prevent the following ones."""
    try:
        done(error)
    except Exception as bug:
        loop.call_exception_handler({"message": "a disk completion failed", "exception": bug})


class DiskThreads:
    """At most `threads_max` threads, for the loop that first submits."""

    def __init__(self, *, name: str, threads_max: int) -> None:
        assert threads_max > 0, "work needs a thread"
        self._name = name
        self._threads_max = threads_max
        self._threads: list[RealThread] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._submitted: SimpleQueue[tuple[Work, Done] | None] = unpatched("queue", "SimpleQueue")()
        self._finished: collections.deque[tuple[Done, OSError | None]] = collections.deque()
        self._outstanding = 0
        self._waking = False
        self._closed = False

    def submit(self, work: Work, done: Done) -> None:
        assert not self._closed, "submitted to closed disk threads"
        loop = asyncio.get_running_loop()
        assert self._loop in {None, loop}, "disk threads serve one loop"
        self._loop = loop
        self._outstanding += 1
        if self._outstanding > len(self._threads) < self._threads_max:
            name = f"{self._name}-{len(self._threads)}"
            self._threads.append(RealThread(self._work, name=name))
        self._submitted.put((work, done))

    def close(self) -> None:
        """Block until all submitted work is done, deliver its completions and stop the threads."""
        if self._closed:
            return
        self._closed = True
        for _ in self._threads:
            self._submitted.put(None)
        for thread in self._threads:
            thread.join()
        self._deliver()
        assert self._outstanding == 0, "a completion was lost"

    def _work(self) -> None:
        loop = self._loop
        assert loop is not None, "a thread without a loop to report to"
        while (item := self._submitted.get()) is not None:
            work, done = item
            error: OSError | None = None
            try:
                work()
            except OSError as failure:
                error = failure
            except Exception as bug:  # Reported as a failed disk: the caller stops, fail closed.
                error = OSError(f"disk work failed: {bug!r}")
                error.__cause__ = bug
            # The flag is cleared before the deque is drained, and read here after appending to it:
            # whichever comes first, no completion is left behind.
            self._finished.append((done, error))
            if not self._waking:
                self._waking = True
                try:
                    loop.call_soon_threadsafe(self._deliver)
                except RuntimeError:
                    # The loop is closed already: `close` delivers.
                    continue

    def _deliver(self) -> None:
        assert self._loop is not None or not self._finished, "finished work of no loop"
        self._waking = False
        while self._finished:
            done, error = self._finished.popleft()
            self._outstanding -= 1
            if self._loop is not None:
                deliver(self._loop, done, error)
