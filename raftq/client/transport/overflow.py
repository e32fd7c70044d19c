"""Opens further connections to a node, for the long polls that do not fit on the main one.

A long poll must not wait for another's stream: that one may wait on an empty queue while its own has messages.

Rules:

1. An overflow connection carries only long polls that need no session. It closes once it is idle, and
   with the main connection.
2. If the node refuses one, long polls use the main connection for `REFUSED_SECONDS`, so that they neither fail nor
   flood the node with logins. They get its spare streams, and take turns if those are too few.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftq.base.limits import MAX_STREAMS
from raftq.client.transport.connection import Connection
from raftq.client.transport.stream_quotas import favor_long_polls
from raftq.client.transport.wait_queue import WaitQueue
from raftq.errors import RaftqError

REFUSED_SECONDS: Final = 1.0
_TURN_SECONDS: Final = 1.0


class OverflowConnections:
    """The overflow connections of one main connection."""

    def __init__(self, main: Connection, dial: Callable[[], Awaitable[Connection]]) -> None:
        self.connections: list[Connection] = []
        self._main = main
        self._dial = dial
        self._loop = asyncio.get_running_loop()
        self._waiters = WaitQueue()
        self._opening: asyncio.Task[None] | None = None
        self._refused_until = self._loop.time()
        self._turn_timer: asyncio.TimerHandle | None = None

    async def get(self, seconds: float) -> Connection:
        """Return a connection that takes a long poll now, or the main one if none is found in `seconds`."""
        until = self._loop.time() + seconds
        while self._main.is_open:
            for connection in reversed(self.connections):
                if connection.takes_long_poll:
                    return connection
            if self._loop.time() < self._refused_until:
                break
            if self._opening is None or self._opening.done():
                self._opening = self._loop.create_task(self._open())
            if not await self._waiters.wait(until - self._loop.time()):
                break
        if self._turn_timer is None:
            self._turn_timer = self._loop.call_later(_TURN_SECONDS, self._end_turn)
        return self._main

    def _end_turn(self) -> None:
        self._turn_timer = None
        if self._main.is_open and self._main.quotas["long poll"].held:
            self._main.rotate_long_polls()
            self._turn_timer = self._loop.call_later(_TURN_SECONDS, self._end_turn)

    async def _open(self) -> None:
        while self._waiters:
            try:
                connection = await self._dial()
            except RaftqError:
                self._refused_until = self._loop.time() + REFUSED_SECONDS
                favor_long_polls(self._main.quotas)
                self._waiters.wake(len(self._waiters))
                return
            connection.close_when_idle = True
            connection.quotas["long poll"].free = MAX_STREAMS
            self.connections = [each for each in (*self.connections, connection) if each.is_open]
            self._waiters.wake(MAX_STREAMS)

    def close(self) -> None:
        """Call this once the main connection is closed."""
        if self._opening is not None:
            self._opening.cancel()
        if self._turn_timer is not None:
            self._turn_timer.cancel()
        for connection in self.connections:
            connection.abort()
        self._waiters.wake(len(self._waiters))
