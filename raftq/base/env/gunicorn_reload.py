"""Lets an embedded node survive a gunicorn reload, by waiting for the old worker to unlock the data directory."""

import asyncio
import fcntl
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

WAIT_SECONDS: Final = 25.0
"""gunicorn kills a worker that has not started after 30 seconds."""
_POLL_SECONDS: Final = 0.05


async def wait_for_previous_worker(data: Path) -> None:
    """Under gunicorn, wait until no other process has locked `data`, or the time is up.

    A reload starts the new worker before it stops the old one, and a worker that fails to start
    ends the whole server.
    """
    if os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn"):
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS):
                while _is_locked_by_another(data / "lock"):  # noqa: ASYNC110 - flock has no event.
                    await asyncio.sleep(_POLL_SECONDS)


def _is_locked_by_another(path: Path) -> bool:
    try:
        with path.open("rb") as lock:
            if lock.read().strip() != b"%d" % os.getpid():
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
