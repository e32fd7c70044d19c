"""Writes and reads the files of `raftq export`, locally or in S3. An export can be the input of a replay too.

    _raftq_export.json                                              queues, and the offsets exported
    queue_name=orders/date=2030-12-24/part-3-<first>-<end>.parquet  messages of partition 3, in order

`date` is the UTC day of the log time. A file gets its name only when it is complete and synced, in
offset order, so the names tell where an interrupted export continues. The manifest is updated last;
it tells that files are missing. An export from a log archive has other rules: see `interval_export`.
A file continues across the offsets that are left out, such as those of duplicates, which the manifest lists.
For S3, a file is written to an unnamed local one and then uploaded.
"""

import asyncio
import errno
import re
import secrets
import tempfile
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import date, timedelta
from itertools import chain, pairwise
from pathlib import Path
from typing import IO, Annotated, Any, Final, NamedTuple, cast

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from raftq.base.env.local_files import directory_entries, is_present, sync_path
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.base.limits import MAX_PARTITIONS, MIB, OFFSET_MAX, SECOND
from raftq.base.security.permissions import SYSTEM_QUEUES
from raftq.broker.queue.config import check_queue_name
from raftq.client.partitions import PartitionClient
from raftq.client.reading.absent_offsets import AbsentOffsets, OffsetSet, united
from raftq.errors import Corrupted, InvalidArgument, RaftqError, UnsupportedVersion
from raftq.spark.batch_arrays import TIMESTAMP
from raftq.spark.header_arrays import HEADERS, header_maps
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings.recording import (
    GAP_ADVICE,
    QueuePartition,
    RecordedQueue,
    Recording,
    Window,
    select,
)
from raftq.spark.pipeline.recordings.s3_files import S3Path
from raftq.spark.pipeline.recordings.unfiltered import Unfiltered
from raftq.spark.view.message_kinds import PartitionKinds

Location = Path | S3Path

MANIFEST: Final = "_raftq_export.json"
FILE_BYTES: Final = 256 * MIB
ROW_GROUP_BYTES: Final = 4 * MIB
"""Both before compression. A reader or writer holds one row group for each partition."""

_COMMON_SCHEMA: Final = "_common_metadata"
_FORMAT: Final = 4
_UNFILTERED_FORMATS: Final = (1, 2, 3)
"""Those of releases before 0.10.0, which exported every stored message."""
_BLOCKS_MAX: Final = 1_000
_DAY_US: Final = 86_400 * SECOND
_NAME: Final = re.compile(r"part-(\d+)-(\d+)-(\d+)\.parquet")
_UNFINISHED: Final = ".raftq-unfinished-"
_SCHEMA: Final = pa.schema([("partition", pa.int64()), *blocks.BLOCK, ("headers", HEADERS)])
_PHYSICAL_SCHEMA: Final = _SCHEMA.append(pa.field("kind", pa.string()))


class ExportedQueue(msgspec.Struct):
    """A queue in the manifest. `offsets` has the first exported offset and the end, by partition.

    The other fields are those of `RecordedQueue`, as of the last run. `skipped` covers all runs.
    """

    id: str
    partitions: Annotated[int, msgspec.Meta(ge=1, le=MAX_PARTITIONS)]
    config: dict[str, Any]
    offsets: dict[int, tuple[int, int]] = {}
    skipped: dict[int, list[tuple[int, int]]] = {}
    """The offsets that the promotion of a standby queue has left out. They are no gap."""
    is_unfinished: bool = False
    """Whether the files beyond `offsets` may have holes; see `interval_export`."""
    removed: dict[int, list[tuple[int, int]]] = {}
    """The offsets of jumps, duplicates, and what was cancelled or removed by key before it could be exported.

    The holes between the older messages of a first export are among them too.
    """
    jumps: dict[int, list[tuple[int, int]]] = {}
    """The source's jumps as of the last run. The files have messages inside one only if that loss was accepted."""
    unfiltered: Unfiltered | None = None
    adopted: dict[int, list[tuple[int, int]]] = {}
    """The offsets that interrupted runs have written. Only there can a `removed` offset have a row."""
    complete_from: dict[int, int] = {}
    """Until a partition's first export has finished, the offset from which its source was complete.

    Below it, only some messages were left, such as dead letters. A repeated run must not take those holes for a loss.
    """

    def note_old_holes(self, exported: "ExportedPartition", end: int) -> None:
        """Record the holes that begin no later than `complete_from`, or they would pass for missing files."""
        _, partition = exported.key
        complete = self.complete_from.get(partition)
        if complete is None or not exported.parts:
            return
        next_starts = [*(part.start for part in exported.parts[1:]), end]
        holes = [range(part.stop, stop) for part, stop in zip(exported.parts, next_starts, strict=True)]
        absent = self.absent_in(partition)
        unexplained = (part for hole in holes if hole for part in absent.around(hole))
        self.note_removed(partition, [(part.start, part.stop) for part in unexplained if part.start <= complete])

    def adopt(self, exported: "ExportedPartition") -> None:
        """Record the files beyond `offsets`, before a new run judges their messages."""
        _, partition = exported.key
        _, end = self.offsets.get(partition, (0, 0))
        if exported.held.stop > end:
            ranges = sorted([*self.adopted.get(partition, ()), (end, exported.held.stop)])
            self.adopted[partition] = list(united(ranges).ranges)

    def note_removed(self, partition: int, ranges: Iterable[tuple[int, int]]) -> None:
        """Record those of the removed ranges that are beyond `offsets`. What is exported stays."""
        _, end = self.offsets.get(partition, (0, 0))
        unexported = [(max(start, end), stop) for start, stop in ranges if stop > end]
        if unexported:
            earlier = self.removed.get(partition, [])
            self.removed[partition] = list(united(sorted(earlier + unexported)).ranges)

    def note_absent(self, partition: int, absent: AbsentOffsets) -> None:
        if absent.skipped:
            skipped = self.absent_in(partition).skipped | absent.skipped
            self.skipped[partition] = list(skipped.ranges)
        self.note_removed(partition, absent.removed.ranges)
        # A source that has none, or only older ones, is an older copy.
        if absent.jumps and absent.jumps[-1].stop > max((stop for _, stop in self.jumps.get(partition, ())), default=0):
            self.jumps[partition] = list(absent.jumps)

    def absent_in(self, partition: int) -> AbsentOffsets:
        return AbsentOffsets(
            skipped=OffsetSet(self.skipped.get(partition, ())),
            removed=OffsetSet(self.removed.get(partition, ())),
            jumps=Jumps.of(self.jumps.get(partition, ())),
        )


class ExportManifest(msgspec.Struct):
    """The content of `MANIFEST`."""

    queues: dict[str, ExportedQueue]
    format: int = _FORMAT
    is_physical: bool = False
    """Whether the files also have what consumers were not given, and the column `kind`."""
    is_secured: bool = False
    """Whether a run has read a cluster with users. Releases before 0.10.0 did not record that."""


class _UnfilteredManifest(msgspec.Struct):
    """What only the earlier formats have."""

    queues: dict[str, Unfiltered]


def read_manifest(root: Location) -> ExportManifest:
    """Read and validate an export's manifest. Raises: Corrupted, UnsupportedVersion, InvalidQueueName."""
    data = (root / MANIFEST).read_bytes()
    try:
        manifest = msgspec.json.decode(data, type=ExportManifest)
        if manifest.format in _UNFILTERED_FORMATS:
            _add_unfiltered(manifest, msgspec.json.decode(data, type=_UnfilteredManifest))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Corrupted(f"{root / MANIFEST} cannot be read: {error}") from error
    if manifest.format not in {_FORMAT, *_UNFILTERED_FORMATS}:
        raise UnsupportedVersion(f"{root} has export format {manifest.format}; upgrade raftq")
    for name in manifest.queues:
        if name not in SYSTEM_QUEUES:
            check_queue_name(name)
    return manifest


def _add_unfiltered(manifest: ExportManifest, earlier: _UnfilteredManifest) -> None:
    for name, queue in manifest.queues.items():
        queue.unfiltered = earlier.queues[name]
        queue.unfiltered.dedup_window_us = queue.config.get("dedup_window_us", 0)
        queue.unfiltered.ends = dict.fromkeys(range(queue.partitions), OFFSET_MAX)


def end_unfiltered(root: Location, manifest: ExportManifest) -> None:
    """Note where an earlier release has stopped, which only the files tell after an interrupted run."""
    for name, queue in manifest.queues.items():
        if queue.unfiltered is not None:
            stops = {each.key[1]: each.held.stop for each in exported_partitions(root, name, queue)}
            queue.unfiltered.ends = {n: min(end, stops.get(n, 0)) for n, end in queue.unfiltered.ends.items()}


def write_manifest(root: Location, manifest: ExportManifest) -> None:
    manifest.format = _FORMAT
    _write_whole(root, MANIFEST, msgspec.json.format(msgspec.json.encode(manifest)) + b"\n")


def write_common_schema(root: Location) -> None:
    """Tell Spark the columns. It would otherwise take them from one file, which may be of an earlier release."""
    stream = pa.BufferOutputStream()
    pq.write_metadata(_SCHEMA, stream)
    _write_whole(root, _COMMON_SCHEMA, stream.getvalue().to_pybytes())


def _write_whole(root: Location, name: str, data: bytes) -> None:
    if isinstance(root, S3Path):
        (root / name).upload(data)
    else:
        temporary = _temporary(root)
        temporary.write_bytes(data)
        _commit(temporary, root / name)


def _temporary(root: Path) -> Path:
    return root / f"{_UNFINISHED}{secrets.token_hex(8)}"


def remove_unfinished(root: Path) -> None:
    for path in root.glob(f"{_UNFINISHED}*"):
        path.unlink(missing_ok=True)


def _commit(temporary: Path, final: Path) -> None:
    final.parent.mkdir(parents=True, exist_ok=True)
    sync_path(temporary)
    temporary.replace(final)
    for directory in final.parents:
        if directory.is_relative_to(temporary.parent):
            sync_path(directory)


class ExportedFile(NamedTuple):
    """One Parquet file and its offsets."""

    start: int
    stop: int
    path: Location

    @property
    def offsets(self) -> range:
        return range(self.start, self.stop)

    @property
    def size(self) -> int:
        return self.path.size if isinstance(self.path, S3Path) else self.path.stat().st_size


@contextmanager
def _opened(part: ExportedFile) -> Iterator[pq.ParquetFile]:
    try:
        with (
            part.path.open() if isinstance(part.path, S3Path) else nullcontext(part.path) as source,
            pq.ParquetFile(source, page_checksum_verification=True, pre_buffer=False) as file,
        ):
            yield file
    except RaftqError:  # Some of those of S3 are also OSErrors.
        raise
    except (pa.ArrowException, OSError) as error:
        if isinstance(error, OSError) and error.errno not in {None, errno.ENOENT}:
            raise  # The disk or the mount has failed, which says nothing about the file.
        raise Corrupted(f"{part.path} cannot be read: {error}") from error


def holes_in(part: ExportedFile) -> list[range]:
    """The offsets that a file lacks between its first and last rows. Raises: Corrupted."""
    with _opened(part) as file:
        offsets = file.read(["offset"], use_threads=False)["offset"].to_numpy()
    rows_before = np.flatnonzero(np.diff(offsets) > 1)
    return [range(offsets[row] + 1, offsets[row + 1]) for row in rows_before]


def last_message(part: ExportedFile, columns: Sequence[str]) -> pa.Table:
    """Some columns of the message with which a file's name says that it ends. Raises: Corrupted."""
    names = ["offset", *columns]
    with _opened(part) as file:
        rows = file.read_row_group(file.num_row_groups - 1, names, use_threads=False)
    is_as_written = rows.schema == pa.schema(map(blocks.BLOCK.field, names))
    if not is_as_written or rows["offset"][-1:].to_pylist() != [part.stop - 1]:
        raise Corrupted(f"{part.path} was changed after it was exported")
    return rows[-1:].select(columns)


class ExportedPartition(NamedTuple):
    """An input split: the files of one partition in offset order, and the offsets that they should have."""

    key: QueuePartition
    held: range
    parts: list[ExportedFile]
    is_sparse: bool = False
    """Whether its files may lack removed offsets."""
    jumps: Jumps = NO_JUMPS

    @property
    def offsets(self) -> dict[QueuePartition, range]:
        return {self.key: self.held}

    @property
    def weight(self) -> int:
        return self.jumps.messages_between(self.held.start, self.held.stop)

    async def read(
        self, _client: PartitionClient | None, resume: Mapping[QueuePartition, int]
    ) -> AsyncGenerator[Window]:
        for part in self.parts:
            if part.stop <= resume.get(self.key, 0):
                continue
            with _opened(part) as file:
                for group in range(file.num_row_groups):
                    table = file.read_row_group(group, blocks.BLOCK.names, use_threads=False)
                    if "deliver_at" not in table.schema.names:  # Releases before 0.10.0 did not export it.
                        table = table.append_column("deliver_at", pa.nulls(len(table), TIMESTAMP))
                    if table.schema != blocks.BLOCK or not self._is_in_order(table):
                        raise Corrupted(f"{part.path} was changed after it was exported")
                    splits = map(blocks.split_at_gaps, table.to_batches())
                    yield {self.key: list(chain.from_iterable(splits))}
                    await asyncio.sleep(0)

    def _is_in_order(self, table: pa.Table) -> bool:
        """Whether the offsets ascend. For a sparse file, `RecordingCursor` checks that those between are removed."""
        steps = np.diff(table["offset"])
        return bool((steps >= 1).all() if self.is_sparse else (steps == 1).all())


def has_manifest(root: Location) -> bool:
    """Whether `root` is an export. Raises OSError, or what a store raises, if that cannot be told."""
    path = root / MANIFEST
    return path.exists() if isinstance(path, S3Path) else is_present(path)


def parquet_files(root: Location, name: str) -> list[Location]:
    """List a queue's files. Raises OSError, or what a store raises, if some may be hidden."""
    folder = root / f"queue_name={name}"
    if isinstance(folder, S3Path):
        return list(folder.glob("date=*/*.parquet"))
    days = [each for each in directory_entries(folder) if each.name.startswith("date=")]
    return [path for day in days for path in directory_entries(day) if path.name.endswith(".parquet")]


def exported_partitions(root: Location, name: str, queue: ExportedQueue) -> list[ExportedPartition]:
    """The partitions of a queue that have files or an entry in the manifest."""
    files: dict[int, list[ExportedFile]] = {partition: [] for partition in queue.offsets}
    for path in parquet_files(root, name):
        if match := _NAME.fullmatch(path.name):
            files.setdefault(int(match[1]), []).append(ExportedFile(int(match[2]), int(match[3]), path))
    found = []
    for partition, parts in sorted(files.items()):
        edges = [*queue.offsets.get(partition, ()), *(at for part in parts for at in part[:2])]
        held = range(min(edges), max(edges))
        is_sparse = partition in queue.removed
        found.append(
            ExportedPartition((name, partition), held, sorted(parts), is_sparse, queue.absent_in(partition).jumps)
        )
    return found


def refuse_unfinished(root: Location, name: str, queue: ExportedQueue) -> None:
    """Raise InvalidArgument if a queue's export may have holes. One before the first file would go unnoticed."""
    if queue.is_unfinished:
        raise InvalidArgument(
            f"an export of queue {name!r} from a log archive to {root} did not finish, and may have "
            f"left messages out; repeat that export, or {GAP_ADVICE}"
        )


def open_export(root: Location, wanted: Sequence[str], *, allow_gaps: bool) -> Recording:
    """Open an export as the input of a replay or of another export.

    Raises: OffsetOutOfRange if a file is missing, InvalidArgument, QueueNotFound, Corrupted, UnsupportedVersion.
    """
    manifest, queues, splits = read_manifest(root), {}, []
    if manifest.is_physical:
        raise InvalidArgument(
            f"{root} is a physical export, with rows that consumers were not given; use one made without --physical"
        )
    end_unfiltered(root, manifest)
    for name in select(manifest.queues, wanted, str(root)):
        queue = manifest.queues[name]
        if not allow_gaps:
            refuse_unfinished(root, name, queue)
        queues[name] = RecordedQueue(
            queue.id,
            queue.partitions,
            queue.config,
            absent={number: queue.absent_in(number) for number in (*queue.skipped, *queue.removed, *queue.jumps)},
            unfiltered=queue.unfiltered,
        )
        splits += exported_partitions(root, name, queue)
    recording = Recording(str(root), queues, splits, has_deliveries=False, is_secured=manifest.is_secured)
    for split in () if allow_gaps else splits:
        position = split.held.start
        absent = recording.absent_in(split.key)
        for start, stop, _ in [*split.parts, (split.held.stop, split.held.stop, None)]:
            for gap in absent.around(range(position, start)):  # Neither skipped nor removed.
                raise blocks.missing(*split.key, gap, GAP_ADVICE)
            position = max(position, stop)
    return recording


class PartWriter:
    """Appends the blocks of one partition. A new day, a gap or `FILE_BYTES` starts a new file.

    `is_removed` tells the ranges of offsets that are no gap. A log with `keep_last` would otherwise get a
    file for each message. With `kinds`, the files are physical.
    """

    def __init__(
        self,
        root: Location,
        key: QueuePartition,
        is_removed: Callable[[range], bool] = lambda _offsets: False,
        kinds: PartitionKinds | None = None,
    ) -> None:
        self._kinds = kinds
        self._schema = _SCHEMA if kinds is None else _PHYSICAL_SCHEMA
        self.finished: list[range] = []
        """The offsets of each file that it has finished."""
        self._is_removed = is_removed
        self._root = root
        self._queue, self._partition = key
        self._temporary: Path | IO[bytes] | None = None
        self._file: pq.ParquetWriter | None = None
        self._buffer: list[pa.RecordBatch] = []
        self._start = self._stop = self._day = self._size = self._buffered = 0

    def write(self, block: pa.RecordBatch) -> None:
        days = blocks.micros(block["log_time"]) // _DAY_US
        if len(block) == 1:
            self._append(block, int(days[0]))
            return
        for start, stop in pairwise([0, *(np.flatnonzero(np.diff(days)) + 1), len(block)]):
            self._append(block[start:stop], int(days[start]))

    def _append(self, block: pa.RecordBatch, day: int) -> None:
        offsets = blocks.offsets_of(block)
        passed = range(self._stop, offsets.start)
        continues = offsets.start == self._stop or (self._size > 0 and self._is_removed(passed))
        if day != self._day or not continues or self._size >= FILE_BYTES:
            self.close()
            self._day, self._start = day, offsets.start
        self._buffer.append(block)
        self._stop = offsets.stop
        size = block.nbytes  # Arrow computes it anew each time, which is slow.
        self._size += size
        self._buffered += size
        if self._buffered >= ROW_GROUP_BYTES or len(self._buffer) >= _BLOCKS_MAX:
            self._flush()

    def _flush(self) -> None:
        if self._buffer:
            self._temporary = self._temporary or (
                _temporary(self._root) if isinstance(self._root, Path) else tempfile.TemporaryFile()  # noqa: SIM115 - see `discard`.
            )
            self._file = self._file or pq.ParquetWriter(
                self._temporary,
                self._schema,
                compression="zstd",
                write_page_checksum=True,
                write_statistics=["partition", "offset", "timestamp", "log_time"],
            )
            # A log with `keep_last` can have a block for each message, so they are joined first.
            joined = pa.Table.from_batches(self._buffer).combine_chunks().to_batches()
            self._file.write_table(pa.Table.from_batches(map(self._rows_of, joined), self._schema))
            self._buffer, self._buffered = [], 0

    def _rows_of(self, block: pa.RecordBatch) -> pa.RecordBatch:
        partition = pa.repeat(self._partition, len(block))
        columns = [partition, *block.columns, header_maps(block["raw_headers"])]
        if self._kinds is not None:
            columns.append(self._kinds.kinds(block))
        return pa.record_batch(columns, schema=self._schema)

    def close(self) -> None:
        """Finish the current file, if there is one."""
        self._flush()
        if self._file is not None:
            self._file.close()
            day = date(1970, 1, 1) + timedelta(self._day)
            name = f"part-{self._partition}-{self._start:020}-{self._stop:020}.parquet"
            final = self._root / f"queue_name={self._queue}" / f"date={day}" / name
            if isinstance(final, S3Path):
                file = cast("IO[bytes]", self._temporary)
                file.seek(0)
                final.upload(file)
            else:
                _commit(cast("Path", self._temporary), final)
            self.finished.append(range(self._start, self._stop))
            self.discard()

    def discard(self) -> None:
        """Close the current file, and leave it unfinished."""
        file, temporary = self._file, self._temporary
        self._file, self._temporary, self._size = None, None, 0
        with suppress(OSError, pa.ArrowException):
            if file is not None:
                file.close()
        with suppress(OSError):
            if temporary is not None and not isinstance(temporary, Path):
                temporary.close()
