"""Implements `--reload`: this process watches the source files, and restarts the worker in a child process.

The worker stops as after SIGTERM, so running handlers finish. This process needs none of the
application's code, and so outlives any error in it.
"""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final

from raftq.base.env.threads import RealThread
from raftq.base.text.display import escape
from raftq.base.text.quantities import abridged

_PARENT: Final = "RAFTQ_RELOADER_PID"
_POLL_SECONDS: Final = 0.5
_USAGE_ERROR: Final = 2


def follow_reloader() -> bool:
    """Whether a reloader has started this process. If so, the process stops once that is gone."""

    def watch() -> None:
        while str(os.getppid()) == parent:
            time.sleep(_POLL_SECONDS)
        os.kill(os.getpid(), signal.SIGTERM)

    if parent := os.environ.pop(_PARENT, None):
        RealThread(watch, name="raftq-reloader")
    return bool(parent)


class WorkerReloader:
    """Runs a worker's command in one child process at a time."""

    def __init__(
        self, command: Sequence[str], *, say: Callable[[str], None], before_start: Callable[[], None] = lambda: None
    ) -> None:
        self._command = command
        self._say = say
        self._before_start = before_start
        self._child: subprocess.Popen[bytes] | None = None
        self._starts = 0
        self._is_outdated = True
        """A child has to be started. The current one, if any, has been told to stop."""
        self._is_stopping = False

    def run(self, changes: Iterable[Sequence[Path]]) -> int:
        """Return the worker's exit status after a stop signal, or if it refuses its flags.

        `changes` yields the changed files at short intervals, also if there are none.
        """
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._stop)
        for paths in changes:
            if self._is_stopping:
                break
            if paths:
                self._reload(paths)
            if self._child is not None and self._child.poll() is not None:
                if self._starts == 1 and self._child.returncode == _USAGE_ERROR:
                    return _USAGE_ERROR
                self._child = None
                if not self._is_outdated:
                    self._say("The worker has exited. It starts again when a file changes.")
            if self._child is None and self._is_outdated:
                self._start()
        self._retire()
        status = self._child.wait() if self._child else 0
        return int(status not in {0, -signal.SIGTERM})  # The signal ends a child that is starting.

    def _start(self) -> None:
        self._before_start()
        # In this session it would get Ctrl-C twice, and abandon its tasks.
        self._child = subprocess.Popen(  # noqa: S603
            self._command, env=os.environ | {_PARENT: str(os.getpid())}, start_new_session=True
        )
        self._starts += 1
        self._is_outdated = False

    def _reload(self, paths: Sequence[Path]) -> None:
        for path in paths:
            _remove_bytecode(path)
        if not self._is_outdated:
            self._say(escape(f"{abridged(paths, 1)} changed, reloading."))
        self._retire()

    def _retire(self) -> None:
        was_outdated, self._is_outdated = self._is_outdated, True
        if self._child is not None and not was_outdated:
            self._child.terminate()

    def _stop(self, *_: object) -> None:
        if self._is_stopping and self._child is not None:
            self._child.terminate()
        self._is_stopping = True
        self._retire()


def _remove_bytecode(source: Path) -> None:
    """Remove a file's cache, which Python would trust after an edit of the same size in the same second."""
    if source.suffix == ".py":
        with suppress(OSError):
            Path(cache_from_source(source)).unlink()
