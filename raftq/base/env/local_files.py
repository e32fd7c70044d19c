"""Blocking operations on local files by their paths: looking for them, syncing them and setting their owner.

A lookup takes only ENOENT for a file's absence. `Path.exists` and `Path.glob` hide other errors, so a folder that
cannot be read would seem empty.

A file that root creates in another user's directory is given to that user. Operators run offline commands as root,
while the node runs as a service user and its files are private. `RealDisk` applies this to everything that it creates.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple


def is_present(path: Path) -> bool:
    """Return whether `path` exists. Raises: OSError if that cannot be told."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def directory_entries(directory: Path) -> list[Path]:
    """List a directory, sorted; empty if there is no such directory. Raises: OSError."""
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []


def files_below(directory: Path, is_skipped: Callable[[str], bool]) -> Iterator[Path]:
    """Yield the files at any depth, without following links to directories. Raises: OSError."""
    for path in directory_entries(directory):
        if is_skipped(path.name):
            continue
        if stat.S_ISDIR(path.lstat().st_mode):
            yield from files_below(path, is_skipped)
        elif stat.S_ISREG(path.stat().st_mode):
            yield path


def sync_path(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class FileOwner(NamedTuple):
    """The user and group that new files get. -1 leaves them with the process that creates them."""

    user: int = -1
    group: int = -1

    def take(self, created: int | Path) -> None:
        """Become the owner of a descriptor or path that this process has just created.

        Never pass a file that existed before: the directory's owner could have linked it to any
        file of the machine.

        Raises: OSError.
        """
        if self == FileOwner():
            return
        try:
            if isinstance(created, int):
                os.fchown(created, *self)
            else:
                os.lchown(created, *self)
        except OSError as error:
            # Some file systems and user namespaces have no owners to change.
            if error.errno not in {errno.EPERM, errno.EINVAL, errno.ENOTSUP}:
                raise


def owner_of(*paths: Path) -> FileOwner:
    """For root, the owner of the first path that exists and is not root's; otherwise no change."""
    for path in paths if os.geteuid() == 0 else ():
        try:
            facts = path.stat()
        except OSError:
            continue
        if facts.st_uid != 0:
            return FileOwner(facts.st_uid, facts.st_gid)
    return FileOwner()


def make_directories(path: Path) -> None:
    """Create a directory and its missing parents, each for the owner of its parent.

    Raises: OSError.
    """
    for each in [each for each in (*reversed(path.parents), path) if not each.is_dir()]:
        try:
            each.mkdir()
        except FileExistsError:
            if not each.is_dir():
                raise
        else:
            owner_of(each.parent).take(each)
