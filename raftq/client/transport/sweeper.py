"""Evicts what a client has cached of deleted queues, although nobody reports deletions to it.

Whenever the cache has doubled, all its keys are checked in the background. That costs at most two
checks for each new key, and nothing while no key is added.
"""

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Generic, TypeVar

from raftq.base.task_groups import at_most
from raftq.errors import RaftqError

Key = TypeVar("Key")

KEYS_MIN: Final = 32
_CONCURRENCY_MIN: Final = 8
_CONCURRENCY_MAX: Final = 64


class CacheSweeper(Generic[Key]):
    """Tracks a cache's keys, and calls `drop` on all of them whenever their number has doubled.

    `drop` is a method that removes a key from the cache if it is obsolete, and returns whether it did. It is
    referenced weakly, so that an unclosed client can be garbage collected.
    """

    def __init__(
        self, drop: Callable[[Key], Awaitable[bool]], spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    ) -> None:
        self._drop = weakref.WeakMethod(drop)
        self._spawn = spawn
        self._keys: dict[Key, None] = {}
        self._kept = 0
        self._task: asyncio.Task[None] | None = None

    def add(self, key: Key) -> None:
        self._keys[key] = None
        if self._is_due() and (self._task is None or self._task.done()):
            self._task = self._spawn(self._sweep())

    def _is_due(self) -> bool:
        return len(self._keys) >= max(2 * self._kept, KEYS_MIN)

    async def _sweep(self) -> None:
        while self._is_due():
            keys, self._kept = list(self._keys), len(self._keys)
            # A sweep that has fallen behind catches up.
            concurrency = min(_CONCURRENCY_MIN + len(keys) // 32, _CONCURRENCY_MAX)
            await at_most(concurrency, map(self._check, keys))

    async def _check(self, key: Key) -> None:
        try:
            if (drop := self._drop()) and await drop(key):
                del self._keys[key]
                self._kept -= 1
        except RaftqError as error:
            if error.retriable:
                raise  # The cluster is unavailable, so the sweep ends.
