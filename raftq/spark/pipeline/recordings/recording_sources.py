"""Opens the source of `raftq export` or `raftq replay` as a `Recording`, whichever kind of source it is.

It can be a running cluster, an export, a backup, a log archive, or data directories.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from raftq.archive.repository import ArchiveRepository
from raftq.base.ids import Micros, PartitionNumber
from raftq.base.limits import OFFSET_MAX
from raftq.base.task_groups import together
from raftq.client.partitions import PartitionClient, StoredBatch
from raftq.copies.backup.repository import SavedPiece
from raftq.copies.stores.opening import is_s3, open_s3
from raftq.errors import Corrupted, InvalidArgument
from raftq.federation.copy_checks import is_secured
from raftq.spark.backups import backup_shares
from raftq.spark.backups.backup_location import BackupLocation, find_backup
from raftq.spark.cluster_connection import Connection
from raftq.spark.logs.absent_offsets import of_jumps
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings import export_files, log_recordings
from raftq.spark.pipeline.recordings.log_recordings import open_log_archive
from raftq.spark.pipeline.recordings.recording import (
    Failures,
    LivePartition,
    QueuePartition,
    RecordedQueue,
    Recording,
    Window,
    isolated,
    select,
)
from raftq.spark.pipeline.recordings.s3_files import S3Path
from raftq.spark.source_paths import absolute_path, is_url, open_source
from raftq.spark.time_span import ALL_TIME, TimeSpan
from raftq.spark.view.cluster_view import kinds_in_cluster
from raftq.spark.view.message_kinds import kinds_in_backup, saved_offsets

Source = str | Path | Connection | BackupLocation | Sequence[str | Path]


class _BackupSplit(NamedTuple):
    location: BackupLocation
    place: backup_shares.BackupPartition
    pieces: Sequence[SavedPiece]
    start: int
    """No message below this offset is read, even if it is saved; see `AbsentOffsets.known_from`."""

    @property
    def key(self) -> QueuePartition:
        return self.place.queue_name, self.place.partition

    @property
    def offsets(self) -> dict[QueuePartition, range | None]:
        if not self.pieces:
            return {self.key: None}
        first_saved, _ = self.pieces[0].ranges[0]
        start = max(first_saved, self.start)
        return {self.key: range(start, max(start, self.pieces[-1].stop))}

    @property
    def weight(self) -> int:
        return sum(each.size for each in self.pieces)

    async def read(
        self, _client: PartitionClient | None, resume: Mapping[QueuePartition, int]
    ) -> AsyncGenerator[Window]:
        repository, number = self.location.open(), PartitionNumber(self.place.partition)
        for piece in self.pieces:
            if piece.stop <= resume.get(self.key, 0):
                continue
            try:
                # A slow store must not delay the other partitions of a timed replay.
                found = await asyncio.to_thread(backup_shares.read_piece, repository, self.place, piece)
            except Corrupted as error:
                raise backup_shares.damaged(str(self.location.name), self.place, error) from error
            stored = (StoredBatch(number, offset, Micros(time), memoryview(data)) for (offset, time, data), _ in found)
            for block in blocks.decode(stored):
                yield {self.key: [block]}


def open_backup(location: BackupLocation, wanted: Sequence[str]) -> Recording:
    """Open the wanted queues of a backup, or all.

    Each partition is one input split, which reads the backup's files of batches (pieces) in order.

    Raises: InvalidArgument, QueueNotFound, Corrupted, UnsupportedVersion, OSError.
    """
    repository = location.open()
    manifest = repository.manifest(location.name)
    location = location._replace(name=manifest.name)
    where = f"backup {manifest.name} in {repository.store}"
    backup_shares.refuse_incomplete(manifest, wanted)
    by_name = {each.name: each for each in manifest.queues}
    queues, splits = {}, []
    for name in select(by_name, wanted, where):
        queue, absent, kinds = by_name[name], {}, {}
        for place, saved in backup_shares.partitions_of([queue]):
            try:
                state = backup_shares.read_state(repository, place, saved.state)
                own = backup_shares.absent_offsets(repository, place, state, saved.pieces)
            except Corrupted as error:
                raise backup_shares.damaged(manifest.name, place, error) from error
            absent[place.partition] = own
            kinds[place.partition] = kinds_in_backup(state, saved_offsets(saved.pieces), own.skipped)
            splits.append(_BackupSplit(location, place, saved.pieces, start=own.known_from))
        queues[name] = RecordedQueue(
            f"{manifest.cluster}/{queue.id}",
            len(queue.partitions),
            queue.config,
            absent=absent,
            kinds=kinds,
        )
    return Recording(where, queues, splits, has_deliveries=False, is_secured=manifest.is_secured)


def backup_at(paths: Sequence[str | Path], name: str | None = None) -> BackupLocation | None:
    """The backup that the paths name, if they do. Raises: InvalidArgument."""
    return find_backup(_resolved(paths), name)


def _resolved(paths: Sequence[str | Path]) -> list[str]:
    return [str(each if is_s3(each) else absolute_path(each)) for each in paths]


def open_recording(
    source: Source,
    queues: Sequence[str] = (),
    *,
    allow_gaps: bool = False,
    failures: Failures | None = None,
    span: TimeSpan = ALL_TIME,
    by_interval: bool = False,
) -> Recording:
    """Open the messages that `source` has now, of the named queues or of all.

    With `failures`, the queues of a cluster or a log archive that cannot be opened are recorded there and
    left out. Only a log archive takes a `span`. With `by_interval`, its splits are its intervals.

    Raises: InvalidArgument, QueueNotFound, ConnectionFailed, Corrupted, OffsetOutOfRange.
    """
    queues = [queues] if isinstance(queues, str) else queues
    opened = _opened(source)
    if isinstance(opened, ArchiveRepository):
        found = open_log_archive(
            opened, queues, span, allow_gaps=allow_gaps, failures=failures, by_interval=by_interval
        )
    elif span.is_bounded:
        raise InvalidArgument("--since and --until apply only if the source is a log archive")
    elif isinstance(opened, Connection):
        found = opened.call(lambda client: _open_cluster(client, opened, queues, failures))
    elif isinstance(opened, BackupLocation):
        found = open_backup(opened, queues)
    elif isinstance(opened, (Path, S3Path)):
        found = export_files.open_export(opened, queues, allow_gaps=allow_gaps)
    else:
        found = log_recordings.open_directories(opened, queues)
    return replace(found, allow_gaps=allow_gaps)


def _opened(source: Source) -> Connection | ArchiveRepository | BackupLocation | Path | S3Path | list[Path]:
    """Identify the source. Returns a single path for an export, and a list for data directories."""
    if isinstance(source, (Connection, BackupLocation)):
        return source
    if is_url(source):
        return Connection.resolve(str(source))
    paths = _resolved([source] if isinstance(source, (str, Path)) else source)
    stored = open_source(paths)
    if isinstance(stored, BackupLocation) and is_s3(paths[0]):
        # Any other `s3://` URL passes for a backup, even that of an export.
        root = S3Path(open_s3(paths[0]))
        return root if export_files.has_manifest(root) else stored
    if stored is not None:
        return stored
    directories = list(map(Path, paths))
    is_export = len(directories) == 1 and export_files.has_manifest(directories[0])
    return directories[0] if is_export else directories


async def _open_cluster(
    client: PartitionClient, connection: Connection, names: Sequence[str], failures: Failures | None
) -> Recording:
    cluster, queues, splits = await client.cluster_id(), {}, []
    for name in sorted(set(names) or {each.name for each in await client.list_queues()}):
        with isolated(name, failures):  # It records the queue's error in `failures`, if given.
            info = await client.queue_info(name)
            partitions = range(len(info.groups))
            # The offsets that were removed by key, or skipped by a standby's promotion. They are no gap.
            absent = await together(client.absent(info, at, range(OFFSET_MAX)) for at in partitions)
            # The bounds come later, so they include whatever has superseded the removed messages.
            bounds = await client.bounds(info)
            jumps = await together(client.jumps(info, at) for at in partitions)
            absent = [each | of_jumps(own) for each, own in zip(absent, jumps, strict=True)]
            # These come last, so they cover the bounds.
            kinds = await together(kinds_in_cluster(client.reads(info), at) for at in partitions)
            queues[name] = RecordedQueue(
                f"{cluster}/{info.id}",
                len(info.groups),
                dict(info.config),
                absent={partition: each for partition, each in enumerate(absent) if each},
                kinds=dict(enumerate(kinds)),
            )
            splits += [LivePartition(info, at, bounds[at], absent[at]) for at in partitions]
    return Recording(str(connection), queues, splits, connection, is_secured=await is_secured(client))
