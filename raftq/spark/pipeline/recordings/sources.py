"""Opening a recording: a live cluster, an export, a backup, a log archive, or data directories."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from raftq.archive.repository import ArchiveRepository, find_archive
from raftq.client.options import OFFSET_MAX
from raftq.client.partitions import PartitionClient
from raftq.errors import InvalidArgument
from raftq.spark.backups.location import BackupLocation, find_backup
from raftq.spark.connection import Connection
from raftq.spark.pipeline.recordings import duplicate_records, export_files, log_files
from raftq.spark.pipeline.recordings.backup_files import open_backup
from raftq.spark.pipeline.recordings.live_partition import LivePartition
from raftq.spark.pipeline.recordings.log_archive import open_log_archive
from raftq.spark.pipeline.recordings.recording import (
    Failures,
    RecordedQueue,
    Recording,
    isolated,
)
from raftq.spark.pipeline.recordings.s3_files import S3Path
from raftq.spark.places import is_url, local_path
from raftq.spark.time_span import ALL_TIME, TimeSpan
from raftq.stores.opening import is_s3, open_s3
from raftq.task_groups import together

Source = str | Path | Connection | BackupLocation | Sequence[str | Path]


def backup_at(paths: Sequence[str | Path], name: str | None = None) -> BackupLocation | None:
    """The backup that the paths name, if they do. Raises: InvalidArgument."""
    return find_backup([str(each if is_s3(each) else local_path(each)) for each in paths], name)


def open_recording(
    source: Source,
    queues: Sequence[str] = (),
    *,
    allow_gaps: bool = False,
    failures: Failures | None = None,
    span: TimeSpan = ALL_TIME,
    by_interval: bool = False,
) -> Recording:
    """What `source` holds now, of the named queues or of all.

    With `failures`, the queues of a cluster or a log archive that cannot be opened are recorded there and
    left out. Only a log archive takes a `span`. With `by_interval`, its shards are its intervals.

    Raises: InvalidArgument, QueueNotFound, ConnectionFailed, Corrupted, OffsetOutOfRange.
    """
    queues = [queues] if isinstance(queues, str) else queues
    if is_url(source):
        source = Connection.resolve(str(source))
    if (repository := _log_archive_at(source)) is not None:
        found = open_log_archive(
            repository,
            queues,
            span,
            allow_gaps=allow_gaps,
            failures=failures,
            by_interval=by_interval,
        )
    elif span.is_bounded:
        raise InvalidArgument("--since and --until apply only if the source is a log archive")
    elif isinstance(source, Connection):
        connection = source
        found = connection.call(lambda client: _open_cluster(client, connection, queues, failures))
    elif isinstance(source, BackupLocation):
        found = open_backup(source, queues)
    elif root := _export_in_s3(given := [source] if isinstance(source, str | Path) else source):
        found = export_files.open_export(root, queues, allow_gaps=allow_gaps)
    elif backup := backup_at(given):
        found = open_backup(backup, queues)
    else:
        paths = list(map(local_path, given))
        if len(paths) == 1 and export_files.has_manifest(paths[0]):
            found = export_files.open_export(paths[0], queues, allow_gaps=allow_gaps)
        else:
            found = log_files.open_directories(paths, queues)
    return replace(found, allow_gaps=allow_gaps)


def _log_archive_at(source: Source) -> ArchiveRepository | None:
    if isinstance(source, Connection | BackupLocation):
        return None
    paths = [source] if isinstance(source, str | Path) else source
    return find_archive([path if is_s3(path) else local_path(path) for path in paths])


def _export_in_s3(paths: Sequence[str | Path]) -> S3Path | None:
    if len(paths) != 1 or not is_s3(paths[0]):
        return None
    root = S3Path(open_s3(str(paths[0])))
    return root if export_files.has_manifest(root) else None


async def _open_cluster(
    client: PartitionClient, connection: Connection, names: Sequence[str], failures: Failures | None
) -> Recording:
    cluster, queues, shards = await client.cluster_id(), {}, []
    for name in sorted(set(names) or {each.name for each in await client.list_queues()}):
        with isolated(name, failures):
            info = await client.queue_info(name)
            partitions = range(len(info.groups))
            absent = await together(client.absent(info, at, range(OFFSET_MAX)) for at in partitions)
            # The bounds come later, so they include whatever has superseded the removed messages.
            bounds = await client.bounds(info)
            discarded = await _discarded(client, name) if info.config.get("dedup_window_us") else {}
            repeats = await duplicate_records.read_cluster(client, name, len(info.groups))
            queues[name] = RecordedQueue(
                f"{cluster}/{info.id}",
                len(info.groups),
                dict(info.config),
                discarded,
                repeats,
                absent={partition: each for partition, each in enumerate(absent) if each},
            )
            shards += [LivePartition(info, at, bounds[at], absent[at]) for at in partitions]
    return Recording(str(connection), queues, shards, connection)


async def _discarded(client: PartitionClient, name: str) -> dict[int, tuple[int, int]]:
    """By partition, where the oldest subscription starts and how many messages it has discarded."""
    return {
        each.partition: min(
            (each.next_offset - one.depth - one.settled - one.dead - one.discarded, one.discarded)
            for one in each.subscriptions.values()
        )
        for each in (await client.describe_queue(name)).partitions
        if each.subscriptions
    }
