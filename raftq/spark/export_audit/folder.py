"""Finds the files from which `spark.read.parquet` would take the rows of a folder, locally or in S3.

That is every file that is not hidden, whatever its name. But where a stream has written, it is those that the
stream has committed to its log in `_spark_metadata`. Folders named `column=value` add columns to their files.
"""

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

import msgspec

from raftq.base.text.parsing import LOST_AND_FOUND
from raftq.base.text.plurals import abridged, counted
from raftq.copies.stores.opening import is_s3, open_s3
from raftq.errors import InvalidArgument
from raftq.spark.pipeline.recordings.export_files import ExportManifest, Location, has_manifest, read_manifest
from raftq.spark.pipeline.recordings.s3_files import S3Path
from raftq.spark.places import local_path

_STREAM_LOG: Final = "_spark_metadata"
_BATCH_NAME: Final = re.compile(rf"{_STREAM_LOG}/(\d+)(\.compact)?")
_NULL_FOLDER: Final = "__HIVE_DEFAULT_PARTITION__"
_NAMES_LISTED: Final = 5


class DataFile(NamedTuple):
    """A file with rows. `name` is its path within the folder."""

    name: str
    path: Location
    size: int

    @property
    def folder_columns(self) -> dict[str, str | None]:
        pairs = (folder.split("=", 1) for folder in self.name.split("/")[:-1] if "=" in folder)
        return {unquote(column): None if value == _NULL_FOLDER else unquote(value) for column, value in pairs}


class ParquetFolder(NamedTuple):
    """An export, or other Parquet files with the source's columns."""

    root: Location
    files: list[DataFile]
    manifest: ExportManifest | None
    has_stream_log: bool
    damage: list[str]
    """What would make a reader of a stream's files fail."""
    notes: list[str]


class _CommittedFile(msgspec.Struct):
    """A line of a stream's log. `path` is a URL."""

    path: str
    size: int


def open_folder(given: str | Path) -> ParquetFolder:
    """List a folder. Raises: InvalidArgument, Corrupted, UnsupportedVersion, OSError, and what a store raises."""
    root = S3Path(open_s3(str(given))) if is_s3(given) else local_path(given)
    if isinstance(root, Path) and not root.is_dir():
        raise InvalidArgument(f"{root} is no directory; give the destination of an export or of a stream")
    # The manifest and the log come first. A running writer extends them only after it has written their files.
    manifest = read_manifest(root) if has_manifest(root) else None
    log = [f"{_STREAM_LOG}/{each.name}" for each in _walk(root / _STREAM_LOG)]
    damage: list[str] = []
    committed = list(_committed(root, log, damage))
    found = {each.name: each for each in _walk(root)}
    if not (found or manifest or log):
        raise InvalidArgument(f"{root} has no files; give the destination of an export or of a stream")
    folder = ParquetFolder(root, list(found.values()), manifest, has_stream_log=bool(log), damage=damage, notes=[])
    return _only_committed(folder, found, committed) if log else folder


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or (name.startswith("_") and "=" not in name) or name.endswith("._COPYING_")


def _walk(root: Location) -> Iterator[DataFile]:
    if isinstance(root, S3Path):
        for name, size in root.store.walk(root.key):
            if not any(map(_is_hidden, name.split("/"))):
                yield DataFile(name, replace(root / name, size=size), size)
        return

    def fail(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            raise error

    for directory, folders, names in os.walk(root, onerror=fail, followlinks=True):
        folders[:] = sorted(name for name in folders if not _is_hidden(name) and name != LOST_AND_FOUND)
        for path in (Path(directory, name) for name in sorted(names) if not _is_hidden(name)):
            yield DataFile(path.relative_to(root).as_posix(), path, path.stat().st_size)


def _committed(root: Location, log: list[str], damage: list[str]) -> Iterator[_CommittedFile]:
    """Read a stream's log: a file for each micro-batch, of which a compact one has all before it too."""
    batches = {int(match[1]): match for name in log if (match := _BATCH_NAME.fullmatch(name))}
    position = max((number for number, match in batches.items() if match[2]), default=0)
    for number in sorted(number for number in batches if number >= position):
        if number > position:
            damage.append(f"{_STREAM_LOG} lacks the file of micro-batch {position}")
        position, name = number + 1, batches[number][0]
        version, _, lines = (root / name).read_bytes().partition(b"\n")
        try:
            yield from msgspec.json.Decoder(_CommittedFile).decode_lines(lines)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            damage.append(f"{name} cannot be read: {error}")
        if version != b"v1":
            damage.append(f"{name} cannot be read: its first line is not v1")


def _only_committed(
    folder: ParquetFolder, found: Mapping[str, DataFile], committed: list[_CommittedFile]
) -> ParquetFolder:
    files, damage, notes = [], list(folder.damage), list(folder.notes)
    by_last_name: dict[str, list[DataFile]] = {}
    for file in found.values():
        by_last_name.setdefault(file.name.rpartition("/")[2], []).append(file)
    for entry in committed:
        url = urlsplit(entry.path)
        path = unquote(url.netloc + url.path)
        # The log has absolute paths, and the folder may have been copied since.
        matches = [each for each in by_last_name.get(path.rpartition("/")[2], ()) if path.endswith(f"/{each.name}")]
        if not matches:
            damage.append(f"the stream has committed {path}, which is not in the folder")
            continue
        files.append(file := matches[0])
        if file.size != entry.size:
            damage.append(f"{file.name} has {file.size:,} bytes, but had {entry.size:,} when it was committed")
        if not notes and not str(file.path).endswith(path):
            notes.append(f"the stream wrote to {path.removesuffix(file.name)}, and Spark reads the files there")
    if others := sorted(found.keys() - {file.name for file in files}):
        notes.append(
            f"the stream has not committed {counted(len(others), 'file')}, which Spark ignores and other readers do "
            f"not: {abridged(others, _NAMES_LISTED)}"
        )
    return folder._replace(files=files, damage=damage, notes=notes)
