"""Usage records: totals by user, queue, operation and result, appended to a file as JSON lines."""

import asyncio
import json
import os
from collections import Counter, defaultdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from raftq.observability.logs import logger

FLUSH_SECONDS: Final = 10.0
_SUBJECT: Final = ("user", "queue", "operation", "code")

_log = logger("raftq.gateway")


class UsageLog:
    """Does nothing without a path. Workers may share a file, and it may be rotated at any time."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._totals = defaultdict[tuple[str | None, ...], Counter[str]](Counter)
        self._timer: asyncio.TimerHandle | None = None

    def record(
        self, subject: tuple[str | None, ...], messages: int, bytes_in: int, bytes_out: int
    ) -> None:
        if self._path is None:
            return
        totals = self._totals[subject]
        totals.update(requests=1, messages=messages, bytes_in=bytes_in, bytes_out=bytes_out)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(FLUSH_SECONDS, self.flush)

    def flush(self) -> None:
        """Write the totals. If that fails, they are kept for the next write."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._path is None or not self._totals:
            return
        try:
            with open(self._path, "ab", buffering=0, opener=_open_without_blocking) as file:
                self._write_totals(file.fileno())
        except OSError as error:
            _log.warning("cannot write usage records", error=str(error))

    def _write_totals(self, descriptor: int) -> None:
        """Each record is one write, so that a pipe that fills up takes it whole or not at all."""
        now = datetime.now(UTC).isoformat(timespec="seconds")
        for subject, totals in list(self._totals.items()):
            record = {"time": now, **dict(zip(_SUBJECT, subject, strict=True)), **totals}
            unwritten = f"{json.dumps(record)}\n".encode()
            while unwritten:
                unwritten = unwritten[os.write(descriptor, unwritten) :]
            del self._totals[subject]


def _open_without_blocking(path: str, flags: int) -> int:
    """The path may be a pipe, such as /dev/stdout, whose stalled reader would stop the event loop."""
    return os.open(path, flags | os.O_NONBLOCK, 0o666)
