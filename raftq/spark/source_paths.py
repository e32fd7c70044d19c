"""Tells what the paths and URLs given to an audit, a table, an analysis, an export or a replay name.

Each is a running cluster, a data directory, a log archive or a backup.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import unquote, urlsplit

from raftq.archive.repository import ArchiveRepository, find_archive
from raftq.base.text.parsing import parse_path
from raftq.copies.stores.opening import is_s3
from raftq.errors import InvalidArgument
from raftq.spark.backups.backup_location import BackupLocation, find_backup


def source_path(text: str) -> str:
    """As `local_path`, but the `s3://` URL of a log archive or a backup is kept."""
    return text if is_s3(text) else local_path(text)


def local_path(text: str) -> str:
    """The path that a plain path or a `file:` URL names. Raises: InvalidArgument."""
    if "://" not in text and not text.lower().startswith("file:/"):
        return str(parse_path(text))
    url = urlsplit(text)
    if url.scheme != "file" or url.netloc not in {"", "localhost"}:
        raise InvalidArgument(f"cannot read this {url.scheme}:// URL as a directory; give a local path or file:///path")
    return unquote(url.path)


def absolute_path(given: str | Path) -> Path:
    """A path or a `file://` URL as an absolute path. Raises: InvalidArgument for other URLs."""
    text = str(given)
    if text.startswith("file://"):
        text = unquote(urlsplit(text).path)
    elif "://" in text:
        raise InvalidArgument("a local or mounted directory is needed here, not a URL")
    if re.fullmatch(r"([^/]*:.*@.*|[^/]+:\d+)", text) and not Path(text).exists():
        # Not repeated: it may hold a password.
        raise InvalidArgument("an address was given as a directory; start it with raftq://")
    if not text:
        raise InvalidArgument("the directory's name is empty")
    return parse_path(text).resolve()


def is_url(source: object) -> bool:
    return isinstance(source, str) and source.strip().lower().startswith(("raftq://", "raftqs://"))


def open_source(paths: Sequence[str], backup: str | None = None) -> ArchiveRepository | BackupLocation | None:
    """The log archive or backup at these paths; None for other directories. `backup` is a backup's id.

    Raises: InvalidArgument, and what the store raises.
    """
    # Any `s3://` URL is taken for a backup, so the archive must be tried first.
    archive = find_archive(paths) if backup is None else None
    return archive or find_backup(paths, backup)
