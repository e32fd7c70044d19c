"""Runs `raftq export` on a log archive, with one task for each interval.

The tasks finish in any order. So unlike after an export from another source, an interruption can leave holes
between a partition's files, and the last file does not tell where to continue.

Rules:

1. Before any task starts, the manifest gets the end of each partition, and marks its queue `is_unfinished`.
   Only a run that has found no hole after that end removes the mark.
2. A task writes the messages after that end that no file has. So a repeated run fills the holes, and
   does not bring back old days that the user has deleted.
3. An export from another source refuses a marked queue. It would continue after the last file, and the
   holes would stay unnoticed.
"""

from collections.abc import Mapping
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

from raftq.broker.queue.structures.ranges import union
from raftq.client.reading.absent import OffsetSet
from raftq.errors import Corrupted, InvalidArgument
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.recordings.export_files import ExportedQueue, ExportManifest, Location
from raftq.spark.pipeline.recordings.recording import (
    GAP_ADVICE,
    Failures,
    InputSplit,
    QueuePartition,
    Recording,
    isolated,
)
from raftq.spark.tasks import TaskRunner


class _IntervalTask(NamedTuple):
    split: InputSplit
    excluded: Mapping[QueuePartition, OffsetSet]
    """The offsets that are not to be written."""
    removed: Mapping[QueuePartition, OffsetSet]
    """Those of them that were removed by key, across which a file continues."""

    def is_removed(self, key: QueuePartition, offsets: range) -> bool:
        return bool(offsets) and not any(self.removed[key].around(offsets))


def export_intervals(
    executors: TaskRunner, root: Location, manifest: ExportManifest, recording: Recording, failures: Failures
) -> int:
    """Write the files, and update `manifest`, which the caller stores. Returns how many offsets were missing."""
    excluded: dict[QueuePartition, OffsetSet] = {}
    for name in recording.queues:
        excluded |= _begin(root, name, manifest.queues[name])
    export_files.write_manifest(root, manifest)
    tasks = []
    for split in recording.splits:
        keys = [key for key in split.offsets if key in excluded]
        if any(_may_have_new(split.offsets[key], excluded[key]) for key in keys):
            removed = {(name, number): manifest.queues[name].absent_in(number).removed for name, number in keys}
            tasks.append(_IntervalTask(split, {key: excluded[key] for key in keys}, removed))
    for failed in executors.map(partial(_export_interval, root), tasks):
        for name, error in failed.items():
            failures.setdefault(name, error)
    missing = 0
    for name in recording.queues.keys() - failures.keys():
        with isolated(name, failures):
            missing += _finish(root, name, manifest.queues[name], allow_gaps=recording.allow_gaps)
    return missing


def older_messages(executors: TaskRunner, manifest: ExportManifest, recording: Recording) -> list[str]:
    """Warn of selected messages that precede the export's start. They are left out: it grows only at its end."""
    starts = {
        (name, number): start
        for name in recording.queues
        for number, (start, _end) in manifest.queues[name].offsets.items()
        if start > 0
    }
    splits = [
        split
        for split in recording.splits
        if any(
            key in starts and (offsets is None or offsets.start < starts[key]) for key, offsets in split.offsets.items()
        )
    ]
    found = executors.map(partial(_queues_with_older, starts), splits) if splits else []
    return [
        f"queue {name!r} has messages from before the start of this export, and they were left "
        "out; export them to a new directory, or give a later --since"
        for name in sorted({name for names in found for name in names})
    ]


async def _queues_with_older(starts: Mapping[QueuePartition, int], split: InputSplit) -> set[str]:
    """The queues with selected messages below `starts`. Only a read shows which messages are in the chosen time."""
    names = set()
    unseen = starts.keys() & split.offsets.keys()
    with suppress(Corrupted):  # The export reports damage in the intervals that it needs.
        async with aclosing(split.read(None, {})) as windows:
            async for window in windows:
                for key in [key for key in unseen if window.get(key)]:
                    unseen.remove(key)
                    if blocks.offsets_of(window[key][0]).start < starts[key]:
                        names.add(key[0])
                if not unseen:
                    break
    return names


def _begin(root: Location, name: str, queue: ExportedQueue) -> dict[QueuePartition, OffsetSet]:
    """Mark the queue, and return the offsets of each partition that are not to be written."""
    ranges = {number: list(queue.absent_in(number).offsets().ranges) for number in range(queue.partitions)}
    for exported in export_files.exported_partitions(root, name, queue):
        _, number = exported.key
        if not queue.is_unfinished:
            # An interrupted export from another source has files beyond the manifest, without holes.
            queue.offsets[number] = (exported.held.start, exported.held.stop)
        ranges[number] += [(file.start, file.stop) for file in exported.parts]
    for number, (_start, end) in queue.offsets.items():
        if end > 0:
            ranges[number].append((0, end))
    queue.is_unfinished = True
    return {(name, number): OffsetSet(list(union(pairs))) for number, pairs in ranges.items()}


def _may_have_new(offsets: range | None, excluded: OffsetSet) -> bool:
    return offsets is None or any(excluded.around(offsets))


async def _export_interval(root: Location, task: _IntervalTask) -> Failures:
    """Write one interval's files, and return its queues' errors. A repeated attempt writes the same files again."""
    if not export_files.has_manifest(root):
        raise InvalidArgument(f"an executor cannot see {root}; export to a shared file system")
    writers = {key: export_files.PartWriter(root, key, partial(task.is_removed, key)) for key in task.excluded}
    try:
        async with aclosing(task.split.read(None, {})) as windows:
            async for window in windows:
                for key, writer in writers.items():
                    for block in window.get(key, ()):
                        for wanted in task.excluded[key].around(blocks.offsets_of(block)):
                            writer.write(blocks.trim(block, wanted))
        for writer in writers.values():
            writer.close()
    except Corrupted as error:
        return {name: error for name, _partition in writers}
    finally:
        for writer in writers.values():
            writer.discard()
    return {}


def _finish(root: Location, name: str, queue: ExportedQueue, *, allow_gaps: bool) -> int:
    """Enter the new files in the manifest, and return how many offsets they lack.

    Raises: OffsetOutOfRange for a hole. What precedes a partition's first export is no hole.
    """
    missing = 0
    offsets = {}
    for exported in export_files.exported_partitions(root, name, queue):
        _, number = exported.key
        left_out = queue.absent_in(number).offsets()
        has_begun = number in queue.offsets
        _, position = queue.offsets.get(number, (0, 0))
        for file in exported.parts:
            for hole in left_out.around(range(position, file.start)):
                if has_begun and not allow_gaps:
                    raise blocks.missing(name, number, hole, GAP_ADVICE)
                missing += len(hole)
            has_begun = True
            position = max(position, file.stop)
        offsets[number] = (exported.held.start, exported.held.stop)
    queue.offsets = offsets
    queue.is_unfinished = False
    return missing
