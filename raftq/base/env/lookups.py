"""Looks for files, and takes only ENOENT for their absence.

`Path.exists` and `Path.glob` hide other errors, so a folder that cannot be read would seem empty.
"""

import stat
from collections.abc import Callable, Iterator
from pathlib import Path


def is_present(path: Path) -> bool:
    """Return whether `path` exists. Raises: OSError if that cannot be told."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def entries(directory: Path) -> list[Path]:
    """List a directory, sorted; empty if there is no such directory. Raises: OSError."""
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []


def files_below(directory: Path, is_skipped: Callable[[str], bool]) -> Iterator[Path]:
    """Yield the files at any depth, without following links to directories. Raises: OSError."""
    for path in entries(directory):
        if is_skipped(path.name):
            continue
        if stat.S_ISDIR(path.lstat().st_mode):
            yield from files_below(path, is_skipped)
        elif stat.S_ISREG(path.stat().st_mode):
            yield path
