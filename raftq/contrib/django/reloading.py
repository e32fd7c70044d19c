"""`raftq_worker --reload`: this process watches files with Django's reloader, and a child works.

`run_with_reloader` does not fit. It ends the worker in the middle of its tasks, misses the modules
that only handler processes import, and survives an error in the models only under `runserver`.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from django.apps import apps
from django.utils import autoreload
from django.utils.module_loading import autodiscover_modules

from raftq.env.threads import RealThread

_PARENT: Final = "RAFTQ_RELOADER_PID"
_POLL_SECONDS: Final = 0.5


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
    """Runs this command in one child process at a time."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._child: subprocess.Popen[bytes] | None = None
        self._is_outdated = True
        """A child has to be started. The current one, if any, has been told to stop."""
        self._is_stopping = False

    def run(self) -> int:
        """Return the worker's exit status after a stop signal."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._stop)
        reloader = autoreload.get_reloader()
        with suppress(Exception):  # The child reports it.
            autodiscover_modules("tasks")
        autoreload.autoreload_started.send_robust(sender=reloader)
        autoreload.file_changed.connect(self._changed)
        _watch_project(reloader)
        for _ in reloader.tick():
            if self._is_stopping:
                break
            if self._child is not None and self._child.poll() is not None:
                self._child = None
                if not self._is_outdated:
                    self._say("The worker has exited. It starts again when a file changes.")
            if self._child is None and self._is_outdated:
                _watch_project(reloader)
                self._start()
        self._retire()
        status = self._child.wait() if self._child else 0
        return int(status not in {0, -signal.SIGTERM})  # The signal ends a child that is starting.

    def _start(self) -> None:
        autoreload.ensure_echo_on()
        # In this session it would get Ctrl-C twice, and abandon its tasks.
        self._child = subprocess.Popen(  # noqa: S603
            autoreload.get_child_arguments(),
            env=os.environ | {_PARENT: str(os.getpid())},
            start_new_session=True,
        )
        self._is_outdated = False

    def _retire(self) -> None:
        was_outdated, self._is_outdated = self._is_outdated, True
        if self._child is not None and not was_outdated:
            self._child.terminate()

    def _changed(self, file_path: Path, **_: object) -> bool:
        """True keeps Django from ending this process."""
        if not self._is_outdated:
            self._say(f"{file_path} changed, reloading.")
        self._retire()
        return True

    def _stop(self, *_: object) -> None:
        if self._is_stopping and self._child is not None:
            self._child.terminate()
        self._is_stopping = True
        self._retire()


def _watch_project(reloader: Any) -> None:
    """Django watches what this process has imported. Add what the worker may import later."""
    root = Path(sys.path[0]).resolve()
    reloader.watch_dir(root, "*.py")
    packages = {path.parent for path in root.glob("*/*.py")}
    for directory in packages | {Path(app.path) for app in apps.get_app_configs()}:
        if not {"site-packages", "dist-packages"} & set(directory.parts):
            reloader.watch_dir(directory, "**/*.py")
