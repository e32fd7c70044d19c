"""Reads the rows of Parquet files by queue, partition and offset.

A survey first reads those three columns of every row, because names and statistics can be wrong. Tasks then fetch
only the row groups that have the offsets which they compare.

The files are those from which `spark.read.parquet` would take the rows of a folder, locally or in S3.
That is every file that is not hidden, whatever its name. But where a stream has written, it is those that the
stream has committed to its log in `_spark_metadata`. Folders named `column=value` add columns to their files.
"""

import errno
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from raftq.base.limits import OFFSET_MAX
from raftq.base.text.parsing import LOST_AND_FOUND
from raftq.base.text.quantities import abridged, counted
from raftq.copies.stores.opening import is_s3, open_s3
from raftq.errors import Busy, Corrupted, InvalidArgument, RaftqError
from raftq.spark.export_audit.offset_runs import OffsetRuns
from raftq.spark.header_arrays import HEADERS
from raftq.spark.pipeline.blocks import BLOCK
from raftq.spark.pipeline.recordings.export_files import ExportManifest, Location, has_manifest, read_manifest
from raftq.spark.pipeline.recordings.recording import QueuePartition
from raftq.spark.pipeline.recordings.s3_files import S3Path
from raftq.spark.source_paths import absolute_path

_STREAM_LOG: Final = "_spark_metadata"
_BATCH_NAME: Final = re.compile(rf"{_STREAM_LOG}/(\d+)(\.compact)?")
_NULL_FOLDER: Final = "__HIVE_DEFAULT_PARTITION__"
_NAMES_LISTED: Final = 5

_PLACE: Final = {"queue_name": pa.string(), "partition": pa.int64(), "offset": pa.int64()}
_DERIVED: Final = {"headers": HEADERS, "date": pa.date32(), "kind": pa.string()}
COLUMN_TYPES: Final = {each.name: each.type for each in BLOCK} | _DERIVED | _PLACE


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
    root = S3Path(open_s3(str(given))) if is_s3(given) else absolute_path(given)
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


class RowGroup(NamedTuple):
    """The rows that one row group of a file has of one partition."""

    file: DataFile
    number: int
    key: QueuePartition
    offsets: range
    """From the lowest to after the highest."""


class ListedRows(NamedTuple):
    """The offsets of a `RowGroup`, and those that it has more than once."""

    group: RowGroup
    offsets: OffsetRuns
    surplus: np.ndarray
    """An offset for each row but the first that has it, ascending."""


@dataclass
class Survey:
    """What some files hold."""

    listed: list[ListedRows] = field(default_factory=list)
    columns: dict[str, frozenset[str]] = field(default_factory=dict)
    """By file, which of `COLUMN_TYPES` it has."""
    strays: dict[str, int] = field(default_factory=dict)
    """By file, how many rows have no queue, no partition or no possible offset."""
    damage: dict[str, str] = field(default_factory=dict)
    """By file, why it cannot be read."""


@contextmanager
def _opened(file: DataFile) -> Iterator[pq.ParquetFile]:
    """Open a file. Raises: Corrupted, also for what is done with the file's rows."""
    try:
        with (
            file.path.open() if isinstance(file.path, S3Path) else nullcontext(file.path) as source,
            # Spark writes times as INT96. As nanoseconds, those after the year 2262 would overflow.
            pq.ParquetFile(
                source, page_checksum_verification=True, pre_buffer=False, coerce_int96_timestamp_unit="us"
            ) as opened,
        ):
            yield opened
    except RaftqError:  # Some of those of S3 are also OSErrors.
        raise
    except (pa.ArrowException, OSError) as error:
        number = error.errno if isinstance(error, OSError) else None
        if isinstance(error, FileNotFoundError) or number == errno.ENOENT:
            raise Busy(f"{file.path} was removed during the audit, or an executor cannot see it") from error
        if number is not None:
            raise  # The disk or the mount has failed, which says nothing about the file.
        raise Corrupted(" ".join(str(error).split())) from error


def _read(opened: pq.ParquetFile, file: DataFile, number: int, names: Collection[str]) -> pa.Table:
    """Read those of the columns that the file has, with the source's types. A folder's value hides the file's."""
    of_folders = {name: value for name, value in file.folder_columns.items() if name in names}
    stored = [name for name in opened.schema_arrow.names if name in names and name not in of_folders]
    table = opened.read_row_group(number, stored, use_threads=False)
    columns = {name: table[name].cast(COLUMN_TYPES[name]) for name in stored}
    for name, value in of_folders.items():
        typed = pa.array([value], pa.string()).cast(COLUMN_TYPES[name])
        columns[name] = pa.repeat(typed[0], opened.metadata.row_group(number).num_rows)
    return pa.table(columns)


def survey(files: Sequence[DataFile], queue: str | None) -> Survey:
    """List the rows of files. `queue` is the queue of the files that lack the column `queue_name`."""
    found = Survey()
    for file in files:
        try:
            with _opened(file) as opened:
                names = frozenset(COLUMN_TYPES.keys() & {*opened.schema_arrow.names, *file.folder_columns})
                found.columns[file.name] = names | {"queue_name"} if queue else names
                for number in range(opened.num_row_groups):
                    placed = _placed(_read(opened, file, number, _PLACE), queue)
                    if strays := opened.metadata.row_group(number).num_rows - len(placed):
                        found.strays[file.name] = found.strays.get(file.name, 0) + strays
                    found.listed += _listed(file, number, placed)
        except Corrupted as error:
            found.damage[file.name] = str(error)
    return found


def _placed(table: pa.Table, queue: str | None) -> pa.Table:
    """The rows that name a place where a message can be."""
    if queue and "queue_name" not in table.column_names:
        table = table.append_column("queue_name", pa.repeat(queue, len(table)))
    if table.num_columns < len(_PLACE):
        return pa.schema(_PLACE).empty_table()
    is_possible = pc.and_(pc.greater_equal(table["offset"], 0), pc.less(table["offset"], OFFSET_MAX))
    return table.filter(is_possible).drop_null()


def _listed(file: DataFile, number: int, placed: pa.Table) -> Iterator[ListedRows]:
    grouped = placed.group_by(["queue_name", "partition"], use_threads=False).aggregate([("offset", "list")])
    for name, partition, own in zip(grouped["queue_name"], grouped["partition"], grouped["offset_list"], strict=True):
        offsets = np.sort(own.values.to_numpy(), kind="stable")
        runs = OffsetRuns.of(offsets)
        group = RowGroup(file, number, (name.as_py(), partition.as_py()), runs.hull)
        yield ListedRows(group, runs, offsets[1:][np.diff(offsets) == 0])


class PartitionRows:
    """Fetches the rows of one partition for ascending ranges of offsets, and reads each row group once.

    Only `wanted` offsets are kept, which bounds the memory if a rewrite has spread each range over all files.
    """

    def __init__(self, groups: Sequence[RowGroup], columns: Collection[str], wanted: range) -> None:
        self.damage: dict[str, str] = {}
        """By file, why it cannot be read."""
        self._groups = groups
        self._columns = {*columns, *_PLACE}
        self._wanted = wanted
        self._starts = np.array([each.offsets.start for each in groups], np.int64)
        self._stops = np.array([each.offsets.stop for each in groups], np.int64)
        self._loaded: dict[int, tuple[np.ndarray, pa.Table]] = {}

    def within(self, offsets: range) -> Iterator[pa.Table]:
        """Yield the rows of each row group, by ascending offset."""
        self._loaded = {at: rows for at, rows in self._loaded.items() if self._stops[at] > offsets.start}
        for at in np.flatnonzero((self._starts < offsets.stop) & (self._stops > offsets.start)).tolist():
            if at not in self._loaded:
                self._loaded[at] = self._load(self._groups[at])
            own, table = self._loaded[at]
            start, stop = own.searchsorted([offsets.start, offsets.stop]).tolist()
            if start < stop:
                yield table[start:stop]

    def _load(self, group: RowGroup) -> tuple[np.ndarray, pa.Table]:
        try:
            with _opened(group.file) as opened:
                table = _read(opened, group.file, group.number, self._columns)
        except Corrupted as error:
            self.damage[group.file.name] = str(error)
            return np.empty(0, np.int64), pa.table({})
        name, partition = group.key
        offsets = table["offset"].fill_null(-1).to_numpy()
        is_own = pc.equal(table["partition"], partition)
        if "queue_name" in table.column_names:
            is_own = pc.and_(is_own, pc.equal(table["queue_name"], name))
        is_wanted = (offsets >= self._wanted.start) & (offsets < self._wanted.stop)
        rows = np.flatnonzero(is_wanted & is_own.fill_null(fill_value=False).to_numpy())
        rows = rows[offsets[rows].argsort(kind="stable")]
        table = table.select([each for each in table.column_names if each not in {"queue_name", "partition"}])
        return offsets[rows], table if np.array_equal(rows, np.arange(len(table))) else table.take(rows)
