"""Retries through an outage of any length, for consumers and readers with `reconnect=True`."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raftq.base.redaction import printable
from raftq.client.ports import SECOND_US, Outside
from raftq.client.transport.retry import Renewal, pause_before
from raftq.client.transport.tls import is_certificate_date_error
from raftq.errors import RaftqError, TlsError

Result = TypeVar("Result")

log: Final = logging.getLogger("raftq.consumer")

_WARN_EVERY_US: Final = 60 * SECOND_US
_STALL_US: Final = 2 * SECOND_US


class Reconnector:
    """Retries the requests of one consumer or reader, and logs an outage once a minute."""

    def __init__(self, outside: Outside, queue: str, *, enabled: bool) -> None:
        self.enabled = enabled
        self._outside = outside
        self._queue = queue
        self._warned_at: int | None = None
        self._loop_ran_at: int | None = None
        self._stalls = 0
        self._has_connected = False

    async def watch_loop(self) -> None:
        """Notice a blocked event loop. A request that timed out meanwhile is always retried."""
        self._loop_ran_at = self._outside.clock.monotonic()
        try:
            while True:
                await asyncio.sleep(_STALL_US / 2 / SECOND_US)
                self._count_stalls()
        finally:
            self._loop_ran_at = None

    def _count_stalls(self) -> int:
        if self._loop_ran_at is not None:
            now = self._outside.clock.monotonic()
            self._stalls += now - self._loop_ran_at >= _STALL_US
            self._loop_ran_at = now
        return self._stalls

    async def run(self, request: Callable[[], Awaitable[Result]]) -> Result:
        """Retry `request` after transient errors, while reconnecting is enabled."""

        async def repeat(renewal: Renewal) -> Result:
            while True:
                try:
                    return await request()
                except RaftqError as error:
                    await renewal(error)

        return await self.run_once(repeat)

    async def run_once(self, request: Callable[[Renewal], Awaitable[Result]]) -> Result:
        """As `run`, for a request that must not start over. It awaits the renewal with each error that would end it."""
        tries = 0
        stalls = self._count_stalls()

        async def renewal(error: RaftqError) -> None:
            nonlocal tries, stalls
            if not (error.retriable and self._count_stalls() > stalls):
                if not (self.enabled and self._is_transient(error)):
                    raise error
                self._warn(error)
                tries += 1
                await asyncio.sleep(pause_before(self._outside, tries, error) / SECOND_US)
            stalls = self._count_stalls()

        result = await request(renewal)
        self._has_connected = True
        if tries and self._warned_at is not None:
            self._warned_at = None
            log.info("queue %r is available again", self._queue)
        return result

    def _is_transient(self, error: RaftqError) -> bool:
        """Return whether waiting can cure the error. TLS settings that have worked once count as right."""
        is_node_fault = self._has_connected and isinstance(error, TlsError)
        return error.retriable or is_node_fault or is_certificate_date_error(error)

    def _warn(self, error: RaftqError) -> None:
        now = self._outside.clock.monotonic()
        if self._warned_at is None or now - self._warned_at >= _WARN_EVERY_US:
            self._warned_at = now
            log.warning("queue %r is unavailable, retrying: %s", self._queue, printable(error))
