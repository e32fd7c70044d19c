"""`raftq_worker --reload`: finds changes with Django's reloader, which also watches templates.

`run_with_reloader` does not fit. It ends the worker in the middle of its tasks, misses the modules
that only handler processes import, and survives an error in the models only under `runserver`.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.apps import apps
from django.utils import autoreload
from django.utils.module_loading import autodiscover_modules

from raftq.worker.reloading import WorkerReloader
from raftq.worker.source_files import LIBRARY_DIRECTORIES


def run_reloader(say: Callable[[str], None]) -> int:
    """Run this command in a child process until a stop signal, and return its exit status."""
    watcher = autoreload.get_reloader()

    def before_start() -> None:
        _watch_project(watcher)
        autoreload.ensure_echo_on()

    reloader = WorkerReloader(autoreload.get_child_arguments(), say=say, before_start=before_start)
    return reloader.run(_changes(watcher))


def _changes(watcher: Any) -> Iterator[list[Path]]:
    changed: list[Path] = []

    def record(file_path: Path, **_: object) -> bool:
        changed.append(file_path)
        return True  # It keeps Django from ending this process.

    with suppress(Exception):  # The child reports it.
        autodiscover_modules("tasks")
    autoreload.autoreload_started.send_robust(sender=watcher)
    autoreload.file_changed.connect(record)
    _watch_project(watcher)
    for _ in watcher.tick():
        yield changed.copy()
        changed.clear()


def _watch_project(watcher: Any) -> None:
    """Add what the worker may import later. Django watches only what this process has imported."""
    root = Path(sys.path[0]).resolve()
    watcher.watch_dir(root, "*.py")
    packages = {path.parent for path in root.glob("*/*.py")}
    for directory in packages | {Path(app.path) for app in apps.get_app_configs()}:
        if LIBRARY_DIRECTORIES.isdisjoint(directory.parts):
            watcher.watch_dir(directory, "**/*.py")
