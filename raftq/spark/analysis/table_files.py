"""Writes the cache files of `raftq analyze --tables`, with the permissions that the directory's owner has chosen.

Tables contain keys and the texts of errors, so they are private. Making the directory group-writable shares
them with its group, which executors that run as another user need. The umask has no say: Spark's executors
do not inherit the user's.
"""

import os
import stat
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_SHARED_FILE: Final = 0o660
_SHARED_FOLDER: Final = 0o2770
_PRIVATE_FOLDER: Final = 0o700


def create_folders(directory: Path, folders: Iterable[str]) -> None:
    """Create the directory and its folders as private ones, or a umask of 002 would share them."""
    directory.mkdir(_PRIVATE_FOLDER, parents=True, exist_ok=True)
    for folder in folders:
        (directory / folder).mkdir(_PRIVATE_FOLDER, exist_ok=True)


def update_sharing(directory: Path, names: Iterable[str]) -> None:
    """Share those of these files and folders that this user owns, or stop sharing them, as the directory says."""
    group = _sharing_group(directory)
    for name in names:
        # It may be another user's, or deleted by now. It may also be a link that a member of the group
        # has put here, whose target must stay as it is.
        with suppress(OSError):
            descriptor = os.open(directory / name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            try:
                if group is None:
                    _unshare(descriptor)
                else:
                    _share(descriptor, group)
            finally:
                os.close(descriptor)


def write(directory: Path, name: str, data: bytes, *, may_share: bool) -> None:
    """Create or replace a file in one step. Its folder must exist."""
    path = directory / name
    group = _sharing_group(directory) if may_share else None
    # What a killed task leaves may hold keys. Its name tells whose it is, so it is deleted with its interval.
    descriptor, temporary = tempfile.mkstemp(".unfinished", f".{path.stem}.", path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if group is not None:
                _share(descriptor, group)
            file.write(data)
        # Another analysis deletes the file if its view of the archive lacks this interval.
        with suppress(FileNotFoundError):
            Path(temporary).replace(path)
    finally:
        Path(temporary).unlink(missing_ok=True)


def _sharing_group(directory: Path) -> int | None:
    status = directory.stat()
    return status.st_gid if status.st_mode & stat.S_IWGRP else None


def _unshare(descriptor: int) -> None:
    """Undo `_share`. Any other permissions are the owner's own choice, and stay."""
    mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
    if mode in {_SHARED_FILE, _SHARED_FOLDER}:
        os.fchmod(descriptor, mode & stat.S_IRWXU)


def _share(descriptor: int, group: int) -> None:
    """Give a file to the group. If this user is not a member it stays private, or another group could read it."""
    status = os.fstat(descriptor)
    mode = _SHARED_FOLDER if stat.S_ISDIR(status.st_mode) else _SHARED_FILE
    with suppress(PermissionError):
        if status.st_gid != group:
            os.fchown(descriptor, -1, group)
        if status.st_mode & mode != mode:
            os.fchmod(descriptor, stat.S_IMODE(status.st_mode) | mode)
