"""Writes the gateway's usage log: request totals by user, queue, operation and result, as JSON lines in a file."""

import asyncio
import json
import os
from collections import Counter, defaultdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from raftq.base.observability.logs import logger
from raftq.base.task_groups import cancel_all

FLUSH_SECONDS: Final = 10.0
_PIPE_WAIT_SECONDS: Final = 2.0
"""How long a flush waits for a pipe. Even a healthy one is full after a few hundred records."""
_RETRY_SECONDS: Final = 0.01
_SUBJECT: Final = ("user", "queue", "operation", "code")

_log = logger("raftq.gateway")


class UsageLog:
    """Sums requests and flushes them periodically. Without a path it does nothing.

    Several processes may share the file, and it may be rotated at any time.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._totals = defaultdict[tuple[str | None, ...], Counter[str]](Counter)
        self._flushing: asyncio.Task[None] | None = None

    def record(self, subject: tuple[str | None, ...], messages: int, bytes_in: int, bytes_out: int) -> None:
        if self._path is None:
            return
        totals = self._totals[subject]
        totals.update(requests=1, messages=messages, bytes_in=bytes_in, bytes_out=bytes_out)
        if self._flushing is None:
            self._flushing = asyncio.create_task(self._flush_until_empty())

    async def close(self) -> None:
        """Write the last totals."""
        if self._flushing is not None:
            await cancel_all([self._flushing])
        await self._flush()

    async def _flush_until_empty(self) -> None:
        while self._totals:
            await asyncio.sleep(FLUSH_SECONDS)
            await self._flush()
        self._flushing = None

    async def _flush(self) -> None:
        """Write the totals. Those that cannot be written are kept for the next time."""
        if self._path is None or not self._totals:
            return
        try:
            with open(self._path, "ab", buffering=0, opener=_open_without_blocking) as file:  # noqa: ASYNC230
                async with asyncio.timeout(_PIPE_WAIT_SECONDS):
                    while not self._write_totals(file.fileno()):  # noqa: ASYNC110
                        await asyncio.sleep(_RETRY_SECONDS)
        except TimeoutError:
            _log.warning("cannot write usage records", error="the pipe stays full")
        except OSError as error:
            _log.warning("cannot write usage records", error=str(error))

    def _write_totals(self, descriptor: int) -> bool:
        """Return False if the descriptor is a pipe that has filled up. Raises: OSError.

        Each record is one write, so that such a pipe takes it whole or not at all.
        """
        now = datetime.now(UTC).isoformat(timespec="seconds")
        for subject, totals in list(self._totals.items()):
            record = {"time": now, **dict(zip(_SUBJECT, subject, strict=True)), **totals}
            unwritten = f"{json.dumps(record)}\n".encode()
            try:
                while unwritten:
                    unwritten = unwritten[os.write(descriptor, unwritten) :]
            except BlockingIOError:
                return False
            del self._totals[subject]
        return True


def _open_without_blocking(path: str, flags: int) -> int:
    """Open in non-blocking mode: the path may be a pipe, whose stalled reader would stop the event loop."""
    return os.open(path, flags | os.O_NONBLOCK, 0o666)
