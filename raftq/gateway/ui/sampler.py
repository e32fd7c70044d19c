"""Samples all queues' statistics for the dashboard's charts, with the gateway's own login, while it runs.

Of several gateway processes, the one that holds a file lock samples. Another takes over when it exits.
"""

import asyncio
import fcntl
import sqlite3
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import IO, Final

from raftq import QueueStats
from raftq.base.observability.logs import logger
from raftq.client.internal.requests import ControlRequests
from raftq.errors import RaftqError
from raftq.gateway.clients import GatewayClients
from raftq.gateway.ui import many_queues
from raftq.gateway.ui.samples import COARSE_SECONDS, FINE_SECONDS, Point, SampleStore

_TIMEOUT_SECONDS: Final = 15.0
_IDLE_FACTOR: Final = 20
"""A slow sample is followed by a pause this many times as long, to bound the load on the nodes."""

_log = logger("raftq.gateway")


class StatsSampler:
    """Records and reads the figures. `directory` is shared with the other workers, if any."""

    def __init__(self, clients: GatewayClients, directory: Path | None) -> None:
        self._clients = clients
        self._directory = directory
        self._samples: SampleStore

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        with ExitStack() as stack:
            lock = path = None
            if self._directory is not None:
                lock = stack.enter_context((self._directory / "samples.lock").open("ab"))
                path = self._directory / "samples.sqlite"
            self._samples = SampleStore(path)
            stack.callback(self._samples.close)
            task = asyncio.create_task(self._run(lock))
            try:
                yield
            finally:
                task.cancel()
                await asyncio.wait([task])

    async def read(self, queues: Sequence[QueueStats] | None, subscription: str | None = None) -> list[Point]:
        """The history of queues that the visitor's own client has returned, or of all queues."""
        return await asyncio.to_thread(self._samples.read, time.time(), queues, subscription)

    async def _run(self, lock: IO[bytes] | None) -> None:
        with suppress(RaftqError):  # Learn now if there are users: later, the quorum may be lost.
            await self._clients.is_open()
        while True:
            pause = 0.0
            if _acquire(lock):
                pause = min(_IDLE_FACTOR * await self._sample(), COARSE_SECONDS - 2 * FINE_SECONDS)
            await asyncio.sleep(pause + FINE_SECONDS - (time.time() + pause - 0.5) % FINE_SECONDS)

    async def _sample(self) -> float:
        """Store one sample, and return the seconds that it took, or 0 with few queues."""
        client, queues, count, started = self._clients.own, None, 0, time.monotonic()
        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                count = (await client.status())["queues"]
                if count > many_queues.FETCHED_MAX:
                    queues = await many_queues.fetch(client, {"in_use": True})
                else:
                    queues = await ControlRequests(client).known_stats()
        try:
            await asyncio.to_thread(self._samples.add, time.time(), queues)
        except sqlite3.Error as error:
            _log.warning("cannot store the dashboard's samples", error=str(error))
        # With few queues, a slow sample is a sign of trouble, which deserves full resolution.
        return time.monotonic() - started if count > 100 else 0


def _acquire(lock: IO[bytes] | None) -> bool:
    try:
        if lock is not None:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
