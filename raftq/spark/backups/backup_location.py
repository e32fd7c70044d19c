"""Tells whether the paths of an audit or a read name a backup, and opens it.

DEST is the directory or S3 URL that `raftq backup` writes to. It can contain several backups.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from raftq.copies.backup.repository import BackupRepository, Manifest
from raftq.copies.backup.store import Store
from raftq.copies.stores.opening import is_s3, open_store
from raftq.errors import InvalidArgument
from raftq.past.inventory import data_directories

_ID: Final = r"\d{8}T\d{6}\.\d{6}Z"
_MANIFEST_PATH: Final = re.compile(rf"(?:(.*)/)?backups/({_ID})/?")
_OWN_FILES: Final = {"backups": re.compile(_ID), "objects": re.compile(r"[0-9a-f]{64}")}


class BackupLocation(NamedTuple):
    """A store, and a backup's id or None for the newest. It is picklable."""

    store: Store
    name: str | None = None

    def open(self) -> BackupRepository:
        return BackupRepository(self.store)

    def manifest(self) -> Manifest:
        """Read the backup's manifest. Raises: InvalidArgument, Corrupted, UnsupportedVersion, OSError."""
        return self.open().manifest(self.name)


def find_backup(paths: Sequence[str], name: str | None = None) -> BackupLocation | None:
    """Find the backup that the paths name, or return None. DEST/backups/ID stands for DEST with the `name` ID.

    Raises: InvalidArgument, OSError; for S3, AuthenticationFailed and NotInstalled.
    """
    found = [each for path in paths if (each := _location(path, is_meant=name is not None))]
    if name is not None and not (found and name):
        raise InvalidArgument("a backup is chosen by its id and its DEST; see `raftq backup list`")
    if not found:
        return None
    if len(paths) > 1:
        raise InvalidArgument("a backup is read by itself; give its DEST and no other path")
    if name and found[0].name not in {None, name}:
        raise InvalidArgument(f"the path names backup {found[0].name}, not {name}")
    return found[0]._replace(name=name or found[0].name)


def _location(path: str, *, is_meant: bool) -> BackupLocation | None:
    name = None
    if manifest := _MANIFEST_PATH.fullmatch(path):
        if _has_nodes(path):
            return None
        path, name = manifest[1] or ".", manifest[2]
    if is_meant or name or is_s3(path) or (_has_backup_files(Path(path)) and not _has_nodes(path)):
        return BackupLocation(open_store(path), name)
    return None


def _has_backup_files(directory: Path) -> bool:
    """Whether the directory has any file of a backup, even of an incomplete or damaged one."""
    return any(
        pattern.fullmatch(each.name) for folder, pattern in _OWN_FILES.items() for each in directory.glob(f"{folder}/*")
    )


def _has_nodes(path: str) -> bool:
    try:
        return bool(data_directories([path]))
    except InvalidArgument:
        return False
