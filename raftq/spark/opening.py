"""Tells whether the paths given to an audit, a table, an export or a replay are a log archive or a backup."""

from collections.abc import Sequence

from raftq.archive.repository import ArchiveRepository, find_archive
from raftq.spark.backups.location import BackupLocation, find_backup


def open_source(paths: Sequence[str], backup: str | None = None) -> ArchiveRepository | BackupLocation | None:
    """The log archive or backup at these paths; None for other directories. `backup` is a backup's id.

    Raises: InvalidArgument, and what the store raises.
    """
    # Any `s3://` URL is taken for a backup, so the archive must be tried first.
    archive = find_archive(paths) if backup is None else None
    return archive or find_backup(paths, backup)
