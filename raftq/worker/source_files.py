"""Finds an application's Python files without importing them, and watches them, for `--reload`."""

import logging
import os
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path
from typing import Final

LIBRARY_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages"})

_IGNORED_DIRECTORIES: Final = LIBRARY_DIRECTORIES | {"__pycache__", "node_modules"}
_ENVIRONMENT_MARKS: Final = frozenset({"pyvenv.cfg", "conda-meta"})
_IDLE_MILLIS: Final = 300
"""Without a change, the reloader looks after its child at this interval."""


def source_directories(module: str) -> list[Path]:
    """Return the current directory, those of PYTHONPATH, and that of this module or .py file."""
    search_path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    found = [Path.cwd(), *map(Path, search_path), *_directories_of(module)]
    resolved = dict.fromkeys(each.resolve() for each in found)
    return [each for each in resolved if each.name not in LIBRARY_DIRECTORIES]


def _directories_of(module: str) -> list[Path]:
    if module.endswith(".py"):
        directory = Path(module).expanduser().resolve().parent
        while directory != directory.parent and (directory.parent / "__init__.py").is_file():
            directory = directory.parent
        return [directory]
    try:
        spec = find_spec(module.partition(".")[0])  # A dotted name would import its package.
    except ImportError, ValueError:
        return []
    if spec is None:
        return []
    if spec.submodule_search_locations:
        return list(map(Path, spec.submodule_search_locations))
    return [Path(spec.origin).parent] if spec.origin and spec.has_location else []


def changed_sources(directories: Sequence[Path]) -> Iterator[list[Path]]:
    """Yield the source files that were added, changed or removed; at the latest after `_IDLE_MILLIS`, if none was."""
    from watchfiles import Change, watch  # noqa: PLC0415 - only `--reload` needs it.

    # Its line for each change would be the next change, if the output goes to a file in the project.
    logging.getLogger("watchfiles").setLevel(logging.WARNING)
    roots = [each for each in directories if each.is_dir()]
    # With a filter, `watch` would not yield while other files, such as a log, keep changing.
    for changes in watch(
        *roots,
        watch_filter=None,
        debounce=_IDLE_MILLIS,
        rust_timeout=_IDLE_MILLIS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    ):
        paths = {Path(name) for _, name in changes}
        for change, name in changes:
            if change is Change.added:  # A directory that is moved here is one change.
                paths.update(Path(folder, file) for folder, _, files in os.walk(name) for file in files)
        yield sorted(path for path in paths if any(_is_source(path, root) for root in roots))


def _is_source(path: Path, root: Path) -> bool:
    """Whether this is a .py file below `root`, and neither hidden, as editors' locks are, nor a library's."""
    if path.suffix != ".py" or path.name.startswith(".") or root not in path.parents:
        return False
    return not any(map(_is_ignored, takewhile(lambda each: each != root, path.parents)))


def _is_ignored(directory: Path) -> bool:
    if directory.name in _IGNORED_DIRECTORIES or directory.name.startswith("."):
        return True
    if directory.is_symlink() and not (directory / "__init__.py").exists():
        return True
    return any((directory / mark).exists() for mark in _ENVIRONMENT_MARKS)
