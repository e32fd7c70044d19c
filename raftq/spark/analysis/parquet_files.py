"""Writes the table `attempts` as Parquet for `raftq analyze --to`, into a directory that may have other files.

Spark's own overwrite would delete the whole directory, and its append would repeat the rows of an earlier
run. So Spark writes to a hidden subdirectory, and the finished files then replace only those whose names
show that an earlier run wrote them.
"""

import os
import re
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftq.base.text.parsing import parse_path
from raftq.errors import InvalidArgument

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_OWN_NAME: Final = re.compile(r"raftq-attempts-\d{5,}\.parquet")


def checked_directory(given: str | Path) -> Path:
    """The absolute path of a directory that exists or can be created. Raises: InvalidArgument."""
    if not str(given) or "://" in str(given):
        raise InvalidArgument("--to takes the path of a local or mounted directory")
    directory = parse_path(given).resolve()
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise InvalidArgument(f"cannot write to {directory}: {existing} is not a writable directory")
    return directory


def write_attempts(attempts: "DataFrame", directory: Path) -> None:
    """Write the table into the directory, and delete the files of an earlier run.

    Raises: InvalidArgument if the executors do not share the directory; OSError.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".raftq-attempts-", dir=directory) as staging:
        # Executors may run as another user, and a temporary directory is private.
        Path(staging).chmod(directory.stat().st_mode)
        written = Path(staging) / "files"
        # Without the scheme, a site's default file system would get the files.
        attempts.write.parquet(f"file:{written}")
        # Spark writes a file even for an empty table.
        parts = sorted(written.glob("part-*.parquet"))
        if not parts:
            raise InvalidArgument(f"the executors cannot see {directory}; use a shared file system")
        earlier = {path for path in directory.iterdir() if _OWN_NAME.fullmatch(path.name)}
        for number, part in enumerate(parts):
            target = directory / f"raftq-attempts-{number:05}.parquet"
            part.replace(target)
            earlier.discard(target)
        for path in earlier:
            path.unlink()
