"""Queues tasks that wait for something scarce. Joining, leaving and being woken each take constant time.

The locks of asyncio search their waiters whenever one is cancelled, and its events wake all of them.
"""

import asyncio
from collections import OrderedDict
from typing import Final

_SLACK_SECONDS: Final = 0.02
"""A timeout is late by at most this, so that the waiters of a burst can share a timer."""


class _SharedTimeout:
    def __init__(self, due: float) -> None:
        self.due = due
        self.waiters: dict[asyncio.Future[bool], None] = {}
        self.timer = asyncio.get_running_loop().call_at(due, self._expire)

    def _expire(self) -> None:
        for waiter in self.waiters:
            if not waiter.done():
                waiter.set_result(False)
        self.waiters.clear()


class WaitQueue:
    """Waiting tasks, oldest first. Its length is the number that have not been woken."""

    def __init__(self) -> None:
        self._waiters = OrderedDict[asyncio.Future[bool], None]()
        self._last_timeout: _SharedTimeout | None = None
        self.woken = 0
        """The tasks that were woken and have not run yet. What they were woken for is not free for others."""

    def __len__(self) -> int:
        return len(self._waiters)

    async def wait(self, seconds: float) -> bool:
        """Return True once woken, or False after `seconds`.

        A task can be cancelled after it was woken. It must then wake another, or that one would wait on.
        """
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        self._waiters[waiter] = None
        timeout = self._timeout_at(loop.time() + seconds)
        timeout.waiters[waiter] = None
        try:
            return await waiter
        finally:
            timeout.waiters.pop(waiter, None)
            if not timeout.waiters:
                timeout.timer.cancel()
            self._waiters.pop(waiter, None)
            if waiter.done() and not waiter.cancelled() and waiter.result():
                self.woken -= 1

    def _timeout_at(self, due: float) -> _SharedTimeout:
        timeout = self._last_timeout
        if timeout is None or not timeout.waiters or not due <= timeout.due <= due + _SLACK_SECONDS:
            timeout = self._last_timeout = _SharedTimeout(due + _SLACK_SECONDS)
        return timeout

    def wake(self, count: int) -> None:
        """Wake up to `count` tasks."""
        while count > 0 and self._waiters:
            waiter, _ = self._waiters.popitem(last=False)
            if not waiter.done():
                waiter.set_result(True)
                self.woken += 1
                count -= 1


class TimedSemaphore:
    """Admits up to `limit` holders at once, in the order of their arrival."""

    def __init__(self, limit: int) -> None:
        self.holders = 0
        self._limit = limit
        self._waiters = WaitQueue()

    @property
    def is_full(self) -> bool:
        return self._free() <= 0

    async def acquire(self, seconds: float) -> bool:
        """Return whether the caller became a holder within `seconds`. It must then call `release`."""
        try:
            is_admitted = not self.is_full or await self._waiters.wait(seconds)
        except asyncio.CancelledError:
            self._waiters.wake(self._free())
            raise
        if is_admitted:
            self.holders += 1
        return is_admitted

    def release(self) -> None:
        self.holders -= 1
        self._waiters.wake(self._free())

    def _free(self) -> int:
        return self._limit - self.holders - self._waiters.woken
