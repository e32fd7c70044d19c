"""Opens the source of `raftq export` or `raftq replay` as a `Recording`, whichever kind of source it is.

It can be a running cluster, an export, a backup, a log archive, or data directories.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from raftq.archive.repository import ArchiveRepository
from raftq.base.limits import OFFSET_MAX
from raftq.base.task_groups import together
from raftq.client.partitions import PartitionClient
from raftq.copies.stores.opening import is_s3, open_s3
from raftq.errors import InvalidArgument
from raftq.federation.weaker_place import is_secured
from raftq.spark.backups.location import BackupLocation, find_backup
from raftq.spark.connection import Connection
from raftq.spark.logs.skipped import of_jumps
from raftq.spark.opening import open_source
from raftq.spark.pipeline.recordings import export_files, log_files
from raftq.spark.pipeline.recordings.backup_files import open_backup
from raftq.spark.pipeline.recordings.live_partition import LivePartition
from raftq.spark.pipeline.recordings.log_archive import open_log_archive
from raftq.spark.pipeline.recordings.recording import Failures, RecordedQueue, Recording, isolated
from raftq.spark.pipeline.recordings.s3_files import S3Path
from raftq.spark.places import is_url, local_path
from raftq.spark.time_span import ALL_TIME, TimeSpan
from raftq.spark.view.cluster import kinds_in_cluster

Source = str | Path | Connection | BackupLocation | Sequence[str | Path]


def backup_at(paths: Sequence[str | Path], name: str | None = None) -> BackupLocation | None:
    """The backup that the paths name, if they do. Raises: InvalidArgument."""
    return find_backup(_resolved(paths), name)


def _resolved(paths: Sequence[str | Path]) -> list[str]:
    return [str(each if is_s3(each) else local_path(each)) for each in paths]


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
        found = log_files.open_directories(opened, queues)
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
