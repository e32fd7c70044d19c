"""Gives files that root creates in another user's directory to that user.

Operators run offline commands as root, while the node runs as a service user and its files are
private. `RealDisk` applies this to everything that it creates.
"""

import errno
import os
from pathlib import Path
from typing import NamedTuple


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
