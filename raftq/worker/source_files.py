"""Finds an application's Python files without importing them, and notices changes, for `--reload`.

It polls, which needs no library and also works in the mounted directories of containers.
"""

import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

LIBRARY_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages"})

_IGNORED_DIRECTORIES: Final = LIBRARY_DIRECTORIES | {"__pycache__", "node_modules"}
_ENVIRONMENT_MARKS: Final = frozenset({"pyvenv.cfg", "conda-meta"})
_PAUSE_SECONDS: Final = 0.3
_PAUSE_SECONDS_MAX: Final = 3.0
_PAUSE_FACTOR: Final = 5
"""A pause is this many times the CPU time of a scan, so that a large tree does not occupy a core."""


class _FileVersion(NamedTuple):
    """The attributes of a file that change when it is edited."""

    modified_nanos: int
    size: int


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
    except (ImportError, ValueError):
        return []
    if spec is None:
        return []
    if spec.submodule_search_locations:
        return list(map(Path, spec.submodule_search_locations))
    return [Path(spec.origin).parent] if spec.origin and spec.has_location else []


def changed_sources(directories: Sequence[Path]) -> Iterator[list[Path]]:
    """Yield, after each scan, the files that were added, changed or removed since the one before."""
    known = _scan(directories)
    while True:
        began = time.process_time()
        found = _scan(directories)
        pause = _PAUSE_SECONDS + _PAUSE_FACTOR * (time.process_time() - began)
        yield sorted({Path(name) for name, _ in known.items() ^ found.items()})
        known = found
        time.sleep(min(pause, _PAUSE_SECONDS_MAX))


def _scan(directories: Iterable[Path]) -> dict[str, _FileVersion]:
    versions = {}
    for directory in directories:
        for path in _python_files(directory):
            with suppress(OSError):  # An editor may be replacing it.
                status = path.stat()
                versions[str(path)] = _FileVersion(status.st_mtime_ns, status.st_size)
    return versions


def _python_files(root: Path) -> Iterator[Path]:
    """Yield the .py files below `root`, except hidden ones, such as editors' locks, and virtual environments."""
    followed: set[Path] = set()
    for directory, children, files in os.walk(root, followlinks=True):
        if Path(directory).is_symlink():
            target = Path(directory).resolve()
            # A link to anything but a package may lead to a huge tree, and links can form a cycle.
            if "__init__.py" not in files or target in followed:
                children.clear()
                continue
            followed.add(target)
        is_environment = not _ENVIRONMENT_MARKS.isdisjoint([*children, *files])
        if is_environment and directory != str(root):
            children.clear()
            continue
        children[:] = [name for name in children if name not in _IGNORED_DIRECTORIES and not name.startswith(".")]
        for name in files:
            if name.endswith(".py") and not name.startswith("."):
                yield Path(directory, name)
