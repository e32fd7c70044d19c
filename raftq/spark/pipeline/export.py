"""Implements `raftq export`: copies the messages of queues to partitioned Parquet, continuing an earlier export.

The input is a `Recording`, which hides whether the messages come from a cluster, its log files, an archive, a
backup or another export. Spark tasks write the files, and the driver then updates the export's manifest.
`recordings.export_files` describes the layout.
"""

import fcntl
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from pyspark.sql import SparkSession

from raftq.base.env.local_files import directory_entries
from raftq.base.env.threads import offload
from raftq.base.text.parsing import LOST_AND_FOUND
from raftq.client.partitions import PartitionClient
from raftq.client.reading.absent_offsets import may_remove
from raftq.copies.stores.opening import is_s3, open_s3
from raftq.errors import Busy, ClusterMismatch, InvalidArgument, OffsetOutOfRange, QueueNotFound
from raftq.spark import task_runner as spark_tasks
from raftq.spark.pipeline.export_continuity import check_continuity, is_successor, lost_exports
from raftq.spark.pipeline.interval_export import export_intervals, older_messages
from raftq.spark.pipeline.recordings import export_files, s3_files
from raftq.spark.pipeline.recordings.export_files import Location
from raftq.spark.pipeline.recordings.recording import Failures, QueuePartition, Recording, RecordingCursor, isolated
from raftq.spark.pipeline.recordings.recording_sources import Source, open_recording
from raftq.spark.source_paths import absolute_path
from raftq.spark.time_span import Moment, TimeSpan

Result = TypeVar("Result")

_LOCK: Final = ".raftq-lock"


@dataclass(frozen=True)
class QueueExport:
    """What one run added for a queue, and how many of its messages the export now holds."""

    name: str
    messages: int
    files: int
    bytes: int
    total_messages: int


@dataclass(frozen=True)
class ExportReport:
    """`messages` were added by this run; `skipped` offsets were no longer in the source."""

    source: str
    directory: str
    messages: int
    skipped: int
    seconds: float
    queues: list[QueueExport]
    warnings: list[str] = field(default_factory=list)

    def to_map(self) -> dict[str, Any]:
        return asdict(self)


def export(
    source: Source,
    to: str | Path,
    *,
    queues: Sequence[str] = (),
    since: Moment | None = None,
    until: Moment | None = None,
    allow_gaps: bool = False,
    physical: bool = False,
    spark: SparkSession | None = None,
    master: str = spark_tasks.DEFAULT_MASTER,
    progress: spark_tasks.Progress = spark_tasks.no_progress,
) -> ExportReport:
    """Add the messages of `source` that the export in `to` does not hold yet.

    Duplicates are left out, and so is what has been cancelled or erased by now.
    An error of one queue is raised after the others have been exported. A queue that is deleted
    meanwhile is only a warning, unless `queues` names it.

    Args:
        source: A cluster's URL or `Connection`, data directories, a log archive, a backup, or another export.
        to: A new or empty directory, or an earlier export. Executors must see it at the same path.
            Or `s3://BUCKET/PREFIX`, with this process's AWS variables.
        queues: The queues to export; all if empty.
        since: For a log archive, the earliest log time of a message: a datetime, ISO 8601, seconds since
            1970, or a duration before now such as "24h".
        until: For a log archive, the log time before which the export ends.
        allow_gaps: Continue if unexported messages are gone, as by retention, or the source has lost exported ones.
        physical: Also export the stored messages that consumers were not given, with the column `kind`.
        spark: The session to run on. Without one, a session is started and stopped.
        master: The Spark master of that session.
        progress: Called with a description, the work done and the total.

    Raises:
        OffsetOutOfRange: Messages were lost to retention, or in a gap, or the source has lost exported messages,
            and `allow_gaps` is false.
        ClusterMismatch: The export holds a different queue of the same name.
        Busy: Another export is writing to the directory.
        RaftqError: The source cannot be read (QueueNotFound, ConnectionFailed, Corrupted).

    """
    spark_tasks.refuse_connect(spark, master, "an export")
    begun = time.monotonic()
    destination = s3_files.S3Path(open_s3(str(to))) if is_s3(to) else absolute_path(to)
    failures: Failures = {}
    reopen = partial(_open, TimeSpan.parse(since, until), failures, allow_gaps=allow_gaps, physical=physical)
    recording = reopen(source, queues)
    if queues and not recording.queues:
        _raise_first(failures, 0)
    warnings = list(recording.gaps)
    with _locked(destination, warnings.append) as root:
        manifest = _prepare(root, recording, queues, failures, warnings.append)
        progress("starting Spark", 0, None)
        with spark_tasks.executors(spark, master, "raftq export") as executors:
            if recording.connection is not None and recording.queues:
                # Starting Spark can take longer than a short retention keeps messages.
                recording = reopen(recording.connection, list(recording.queues))
                manifest = _prepare(root, recording, queues, failures, warnings.append)
            earlier = _partitions(root, _without_failed(recording, failures))
            before = {part for each in earlier for part in each.parts}
            warnings += check_continuity(executors, earlier, recording, failures)
            recording = _without_failed(recording, failures)
            progress("exporting", 0, None)
            skipped = _write(executors, root, manifest, recording, failures, warnings)
        after = _partitions(root, recording)
        exported = len(recording.queues.keys() - failures.keys())
        warnings += _forget_deleted(root, manifest, queues, failures)
        export_files.write_manifest(root, manifest)
    _raise_first(failures, exported)
    rows = [_summary(name, manifest, after, before) for name in recording.queues]
    return ExportReport(
        source=recording.name,
        directory=str(root),
        messages=sum(row.messages for row in rows),
        skipped=skipped,
        seconds=round(time.monotonic() - begun, 3),
        queues=rows,
        warnings=warnings,
    )


def _open(
    span: TimeSpan, failures: Failures, source: Source, queues: Sequence[str], *, allow_gaps: bool, physical: bool
) -> Recording:
    found = open_recording(source, queues, allow_gaps=allow_gaps, failures=failures, span=span, by_interval=True)
    if physical and any(queue.unfiltered for queue in found.queues.values()):
        raise InvalidArgument(f"{found.name} does not tell what each of its rows is; leave out --physical")
    found = replace(found, starts_retained=not allow_gaps)
    return found if physical else found.filtered()


def _write(
    executors: spark_tasks.TaskRunner,
    root: Location,
    manifest: export_files.ExportManifest,
    recording: Recording,
    failures: Failures,
    warnings: list[str],
) -> int:
    """Write the files, and add to `warnings`. Returns how many offsets were missing."""
    if recording.is_ordered:
        return _export_in_order(executors, root, manifest, recording, failures)
    # A log archive, whose intervals are read in parallel.
    warnings += older_messages(executors, manifest, recording)
    return export_intervals(executors, root, manifest, recording, failures)


def _without_failed(recording: Recording, failures: Failures) -> Recording:
    return replace(recording, queues={name: queue for name, queue in recording.queues.items() if name not in failures})


def _export_in_order(
    executors: spark_tasks.TaskRunner,
    root: Location,
    manifest: export_files.ExportManifest,
    recording: Recording,
    failures: Failures,
) -> int:
    """Write the files, and update `manifest`, which the caller stores. Returns how many offsets were missing."""
    ends = {each.key: each.held.stop for each in _partitions(root, recording)}
    task = partial(_export, root, failures, ends=ends)
    results = executors.map(task, recording.split(2 * executors.slots))
    files = {key: offsets for result in results for key, offsets in result.files.items()}
    for exported in _partitions(root, recording):
        for part in _added(exported, ends):
            # An executor that Spark considers lost may still have run, and written the messages a second time.
            if part.offsets not in files[exported.key]:
                part.path.unlink()
    written = {each.key: each for each in _partitions(root, recording)}
    for result in results:
        failures |= result.failures
        for (name, partition), ranges in result.left_out.items():
            manifest.queues[name].note_removed(partition, ranges)
        for (name, partition), end in result.positions.items():
            first = end
            if (name, partition) in written:
                first = written[name, partition].held.start
                manifest.queues[name].note_old_holes(written[name, partition], end)
            manifest.queues[name].offsets[partition] = (first, end)
    for name in recording.queues.keys() - failures.keys():
        manifest.queues[name].is_unfinished = False
        manifest.queues[name].complete_from = {}
    return sum(result.skipped for result in results)


def _added(
    exported: export_files.ExportedPartition, ends: Mapping[QueuePartition, int]
) -> list[export_files.ExportedFile]:
    """The files of this run, which began when the partitions had these ends."""
    return [part for part in exported.parts if part.start >= ends.get(exported.key, 0)]


def _forget_deleted(
    root: Location, manifest: export_files.ExportManifest, queues: Sequence[str], failures: Failures
) -> list[str]:
    """Drop deleted queues that left nothing. Unless they are named, their failures become warnings."""
    warnings = []
    deleted = [name for name, error in failures.items() if isinstance(error, QueueNotFound)]
    for name in deleted:
        if name in manifest.queues and not manifest.queues[name].offsets and not _has_files(root, name):
            del manifest.queues[name]
        if not queues:
            warnings.append(f"queue {name!r} disappeared during the export: {failures.pop(name)}")
    return warnings


def _raise_first(failures: Failures, exported: int) -> None:
    if failures:
        (name, error), *others = sorted(failures.items())
        text = f"the export of {name!r} failed: {error}"
        if others:
            text += f". These queues failed too: {', '.join(name for name, _ in others)}"
        error.args = (f"{text}. The other queues were exported" if exported else text,)
        raise error


def _has_files(root: Location, name: str) -> bool:
    return bool(export_files.parquet_files(root, name))


@contextmanager
def _locked(root: Location, warn: Callable[[str], None]) -> Iterator[Location]:
    if not export_files.has_manifest(root) and not _is_empty(root):
        raise InvalidArgument(f"{root} is neither empty nor an export; choose another directory")
    if isinstance(root, s3_files.S3Path):
        with s3_files.locked(root, warn) as writable:
            yield writable
        return
    root.mkdir(parents=True, exist_ok=True)
    with (root / _LOCK).open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Busy(f"another export is writing to {root}; wait for it to finish") from None
        try:
            yield root
        finally:
            export_files.remove_unfinished(root)


def _is_empty(root: Location) -> bool:
    if isinstance(root, Path):
        names = [each.name for each in directory_entries(root)]
        return all(name.startswith(".") or name == LOST_AND_FOUND for name in names)
    return all(name.startswith((".", s3_files.LOCKS)) for name, _ in root.store.walk())


def _prepare(
    root: Location,
    recording: Recording,
    named: Sequence[str],
    failures: Failures,
    warn: Callable[[str], None] = lambda _: None,
) -> export_files.ExportManifest:
    """Enter the recording's queues in the manifest.

    A recreated queue replaces its predecessor only if that has no files and the user has not `named` any queue.
    """
    manifest = _continued_manifest(root, is_physical=not recording.is_filtered)
    manifest.is_secured |= recording.is_secured
    clusters = {_cluster_of(each.id) for each in manifest.queues.values()}
    for name, queue in recording.queues.items():
        new = export_files.ExportedQueue(queue.id, queue.partitions, queue.config)
        known = manifest.queues.setdefault(name, new)
        has_jumped = any(absent.jumps for absent in queue.absent.values())
        written = export_files.exported_partitions(root, name, known)
        exported = written if has_jumped else []
        if known.id != queue.id and not (exported and is_successor(exported, recording)):
            if named or _cluster_of(known.id) != _cluster_of(queue.id) or _has_files(root, name):
                failures[name] = _mismatch(root, name, known.id, queue.id)
                if _cluster_of(queue.id) not in clusters:
                    raise failures[name]
                continue
            known = manifest.queues[name] = new
            written = exported = []
        losses = list(lost_exports(exported, recording))
        if losses and not recording.allow_gaps:
            advice = "Export to a new directory, or use --allow-gaps to keep them and go on at the first new message"
            failures[name] = OffsetOutOfRange(f"{losses[0]}. {advice}", reason="lost_history")
            continue
        for loss in losses:
            warn(loss)
        known.id = queue.id
        if recording.is_ordered and not recording.allow_gaps:
            with isolated(name, failures):  # It records the queue's error, and goes on.
                export_files.refuse_unfinished(root, name, known)
        known.partitions = max(known.partitions, queue.partitions)
        known.config = queue.config
        if queue.unfiltered is not None:
            known.unfiltered = queue.unfiltered.after(known.unfiltered)
        for each in written:
            known.adopt(each)
        begun = {each.key for each in written}
        for partition, kinds in queue.kinds.items():
            if (name, partition) not in begun and kinds.start > 0 and kinds.end is not None:
                known.complete_from[partition] = kinds.start
        # The offsets that are left out, or were skipped by a standby's promotion. They are no gap.
        for partition, absent in queue.absent.items():
            known.note_absent(partition, absent)
    export_files.write_manifest(root, manifest)
    return manifest


def _continued_manifest(root: Location, *, is_physical: bool) -> export_files.ExportManifest:
    if not export_files.has_manifest(root):
        return export_files.ExportManifest({}, is_physical=is_physical)
    manifest = export_files.read_manifest(root)
    if manifest.is_physical != is_physical:
        made = "with" if manifest.is_physical else "without"
        raise InvalidArgument(f"{root} was exported {made} --physical; go on {made} it, or export to a new directory")
    export_files.end_unfiltered(root, manifest)
    if any(queue.unfiltered for queue in manifest.queues.values()):
        export_files.write_common_schema(root)
    return manifest


def _cluster_of(queue_id: str) -> str:
    return queue_id.partition("/")[0]


def _mismatch(root: Location, name: str, known: str, found: str) -> ClusterMismatch:
    return ClusterMismatch(
        f"{root} holds another queue named {name!r}: it was recreated, or this is another cluster. "
        f"Export it to a new directory. An export of all queues takes a recreated one once queue_name={name} "
        "is moved elsewhere. "
        "Only if `raftq federation move` has kept its offsets, continue here: in "
        f"{export_files.MANIFEST}, change the queue's id from {known} to {found}"
    )


def _partitions(root: Location, recording: Recording) -> list[export_files.ExportedPartition]:
    """What is exported of the recording's partitions."""
    if not export_files.has_manifest(root):
        raise InvalidArgument(f"an executor cannot see {root}; export to a shared file system")
    queues = export_files.read_manifest(root).queues
    keys = {key for split in recording.splits for key in split.offsets}
    if not recording.is_ordered:
        # The intervals that were selected need not have every partition.
        keys = {(name, n) for name in recording.queues for n in range(queues[name].partitions)}
    return [
        each
        for name in {name for name, _ in keys} & recording.queues.keys()
        for each in export_files.exported_partitions(root, name, queues[name])
        if each.key in keys
    ]


class _ExportTaskResult(NamedTuple):
    """The first two are the attributes of the task's `RecordingCursor`."""

    positions: dict[QueuePartition, int]
    skipped: int
    failures: Failures
    left_out: dict[QueuePartition, list[tuple[int, int]]]
    """The offsets that it left out, and that the manifest may not list."""
    files: dict[QueuePartition, set[range]]
    """The offsets of the files that it wrote, or took over from its failed attempts."""


async def _export(
    root: Location, failures: Failures, recording: Recording, *, ends: Mapping[QueuePartition, int] | None = None
) -> _ExportTaskResult:
    """Write the files of some splits. Files beyond `ends` are from failed attempts, which this one continues."""
    exported = _partitions(root, recording)
    queues = export_files.read_manifest(root).queues
    resume = {each.key: each.held.stop for each in exported}  # Where the export ends so far.
    ends = resume if ends is None else ends
    taken_over = {each.key: [part.offsets for part in _added(each, ends)] for each in exported}
    files = {key: set(found) for key, found in taken_over.items()}
    complete_from = {
        (name, partition): offset for name, queue in queues.items() for partition, offset in queue.complete_from.items()
    }
    async with recording.client() as client:
        cursor = RecordingCursor(recording, client, resume, failures, complete_from=complete_from)

        def writer_of(key: QueuePartition) -> export_files.PartWriter:
            kinds = None if recording.is_filtered else cursor.kinds_in(key)
            return export_files.PartWriter(root, key, partial(cursor.is_removed, key), kinds)

        for each in exported:
            name, _ = each.key
            if client is not None and may_remove(recording.queues[name].config):
                with isolated(name, failures):
                    cursor.removed_since[each.key] = await _forgotten(client, each, queues[name])
            elif recording.kinds_in(each.key).columns:
                cursor.hidden[each.key] = await _forgotten(None, each, queues[name])
            position = ends.get(each.key, 0)
            for offsets in taken_over[each.key]:
                cursor.count_skipped(each.key, range(position, offsets.start))
                position = offsets.stop
        for split in recording.splits:
            writers = {key: writer_of(key) for key in split.offsets}
            try:
                async with aclosing(cursor.read(split)) as windows:
                    async for window in windows:
                        for key, found in window.items():
                            for block in found:
                                await _call(root, writers[key].write, block)
                for key, writer in writers.items():
                    await _call(root, writer.close)
                    files.setdefault(key, set()).update(writer.finished)
            finally:
                for writer in writers.values():
                    writer.discard()
    left_out = {key: cursor.removed_since.get(key, []) + cursor.hidden.get(key, []) for key in cursor.positions}
    return _ExportTaskResult(cursor.positions, cursor.skipped, failures, left_out, files)


async def _forgotten(
    client: PartitionClient | None, exported: export_files.ExportedPartition, queue: export_files.ExportedQueue
) -> list[tuple[int, int]]:
    """Return the offsets that a failed attempt left out and that the manifest does not list.

    They would pass for a gap. A file has no real gap inside it, and the cluster is asked about those between files.
    """
    name, partition = exported.key
    _, position = queue.offsets.get(partition, (0, 0))
    known = queue.absent_in(partition)
    holes: list[range] = []
    for part in exported.parts:
        if part.stop <= position:
            continue
        if client is not None:
            removed = await client.removed(await client.queue_info(name), partition, range(position, part.start))
            holes += [range(*each) for each in removed.covered(position, part.start)]
        holes += await _call(part.path, export_files.holes_in, part)
        position = part.stop
    return [(each.start, each.stop) for hole in holes for each in known.around(hole)]


async def _call(root: Location, work: Callable[..., Result], *arguments: Any) -> Result:
    """Run a file operation. One on S3 runs in a thread, or the client's connections could time out meanwhile."""
    if isinstance(root, Path):
        return work(*arguments)
    return await offload(work, *arguments)


def _summary(
    name: str,
    manifest: export_files.ExportManifest,
    partitions: list[export_files.ExportedPartition],
    before: set[export_files.ExportedFile],
) -> QueueExport:
    counts: dict[export_files.ExportedFile, int] = {}
    for exported in partitions:
        queue_name, number = exported.key
        if queue_name == name:
            left_out = manifest.queues[name].absent_in(number).offsets()
            for part in exported.parts:
                counts[part] = len(part.offsets) - left_out.count_in(part.offsets)
    added = [part for part in counts if part not in before]
    return QueueExport(
        name=name,
        messages=sum(counts[part] for part in added),
        files=len(added),
        bytes=sum(part.size for part in added),
        total_messages=sum(counts.values()),
    )
