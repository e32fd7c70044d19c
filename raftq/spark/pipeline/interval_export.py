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

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

import pyarrow as pa

from raftq.broker.queue.structures.ranges import RangeSet, union
from raftq.client.reading.absent_offsets import OffsetSet
from raftq.errors import Corrupted, InvalidArgument
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.recordings import recording as given
from raftq.spark.pipeline.recordings.export_files import ExportedQueue, ExportManifest, Location
from raftq.spark.pipeline.recordings.recording import (
    GAP_ADVICE,
    Failures,
    InputSplit,
    QueuePartition,
    Recording,
    isolated,
)
from raftq.spark.task_runner import TaskRunner
from raftq.spark.view.message_kinds import PartitionKinds


class _IntervalTask(NamedTuple):
    split: InputSplit
    excluded: Mapping[QueuePartition, OffsetSet]
    """The offsets that are not to be written."""
    removed: Mapping[QueuePartition, OffsetSet]
    """Those of them that are left out, across which a file continues."""
    kinds: Mapping[QueuePartition, PartitionKinds]
    is_filtered: bool


class _IntervalResult(NamedTuple):
    failures: Failures
    hidden: Mapping[QueuePartition, RangeSet]
    """The offsets that it left out for their content."""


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
        if any(_is_unread(split.offsets[key], key, excluded[key], manifest, recording) for key in keys):
            removed = {(name, number): manifest.queues[name].absent_in(number).removed for name, number in keys}
            kinds = {key: recording.kinds_in(key) for key in keys}
            own = {key: excluded[key] for key in keys}
            tasks.append(_IntervalTask(split, own, removed, kinds, recording.is_filtered))
    hidden = defaultdict[QueuePartition, list[tuple[int, int]]](list)
    for result in executors.map(partial(_export_interval, root), tasks):
        for name, error in result.failures.items():
            failures.setdefault(name, error)
        for key, ranges in result.hidden.items():
            hidden[key] += ranges
    for (name, number), found in hidden.items():
        manifest.queues[name].note_removed(number, found)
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


def _is_unread(
    offsets: range | None, key: QueuePartition, excluded: OffsetSet, manifest: ExportManifest, recording: Recording
) -> bool:
    """Whether an interval may have messages to write, or to leave out for their content, which only a read shows."""
    if offsets is None or any(excluded.around(offsets)):
        return True
    name, number = key
    _, end = manifest.queues[name].offsets.get(number, (0, 0))
    return offsets.stop > end and bool(recording.kinds_in(key).columns)


async def _export_interval(root: Location, task: _IntervalTask) -> _IntervalResult:
    """Write one interval's files. A repeated attempt writes the same files again."""
    if not export_files.has_manifest(root):
        raise InvalidArgument(f"an executor cannot see {root}; export to a shared file system")
    hidden = {key: RangeSet() for key in task.excluded}

    def is_left_out(key: QueuePartition, offsets: range) -> bool:
        unlisted = task.removed[key].around(offsets)
        return bool(offsets) and not any(any(hidden[key].missing(part.start, part.stop)) for part in unlisted)

    def wanted_in(key: QueuePartition, block: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        by_content = given.hidden_by_content(block, task.kinds[key]) if task.is_filtered else OffsetSet()
        for part in by_content.ranges:
            hidden[key].include(*part)
        for new in task.excluded[key].around(blocks.offsets_of(block)):
            for wanted in by_content.around(new):
                yield task.kinds[key].with_queue_delay(blocks.trim(block, wanted))

    writers = {
        key: export_files.PartWriter(root, key, partial(is_left_out, key), None if task.is_filtered else kinds)
        for key, kinds in task.kinds.items()
    }
    try:
        async with aclosing(task.split.read(None, {})) as windows:
            async for window in windows:
                for key, writer in writers.items():
                    for block in window.get(key, ()):
                        for wanted in wanted_in(key, block):
                            writer.write(wanted)
        for writer in writers.values():
            writer.close()
    except Corrupted as error:
        return _IntervalResult({name: error for name, _partition in writers}, hidden)
    finally:
        for writer in writers.values():
            writer.discard()
    return _IntervalResult({}, hidden)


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
