"""Checks that the source of `raftq export` continues the messages that the export holds.

An export continues at an offset. If that is inside one of the source's jumps, it holds messages that the source has
lost. A cluster that went back without a jump gives their offsets to other messages, which the export would pass over.
So each partition's last exported message is also compared with the source's message of that offset. Nothing is
concluded if either side has deleted it.

A restore, a promotion or a recovery can give the queue another id. Then only that comparison shows that it is the same.

Exported files are the user's, who may rewrite them or put them in cold storage. One that cannot be compared is only a
warning. A failure would repeat in every run, until retention has removed messages that are not exported.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa

from raftq.base.limits import OFFSET_MAX
from raftq.client.partitions import PartitionClient
from raftq.client.thread_bridge import loop_thread
from raftq.errors import AccessDenied, Corrupted, InvalidArgument, OffsetOutOfRange
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.recordings import export_files
from raftq.spark.pipeline.recordings.export_files import ExportedFile, ExportedPartition
from raftq.spark.pipeline.recordings.recording import (
    GAP_ADVICE,
    Failures,
    InputSplit,
    QueuePartition,
    Recording,
    isolated,
)
from raftq.spark.task_runner import TaskRunner

COMPARED: Final = ["key", "body", "timestamp"]
"""The log time is left out, because a copy in another cluster can have its own."""

_LastFiles = Mapping[QueuePartition, ExportedFile]


class _Comparison(NamedTuple):
    replaced: set[QueuePartition]
    """The partitions in which another message has the offset of the last exported one."""
    unchecked: dict[str, str]
    """By queue, why one of its files could not be compared."""
    failures: Failures
    confirmed: set[QueuePartition]
    """The partitions whose last exported message the source has."""


def lost_exports(exported: Sequence[ExportedPartition], recording: Recording) -> Iterator[str]:
    """Describe each partition that was exported in a time which the source has lost, unless that was accepted."""
    for each in exported:
        jumps = recording.absent_in(each.key).jumps
        # The export may have passed an earlier jump, and got no message after it.
        end = each.jumps.skip_back(each.held.stop)
        if jumps.has_lost(each.held.stop) and (jumps.has_lost(end) or jumps.skip(end) < each.held.stop):
            name, partition = each.key
            yield (
                f"the source has lost exported messages of queue {name!r}, partition {partition}: a restore, a "
                f"promotion or a recovery has taken it back to offset {jumps.skip_back(each.held.stop)}"
            )


def is_successor(exported: Sequence[ExportedPartition], recording: Recording) -> bool:
    """Whether a queue with another id is the exported one, after its history went back."""
    for each in exported:
        jumps = recording.absent_in(each.key).jumps
        if not jumps or jumps[-1].stop <= each.held.stop:
            return False
    last_files = {partition.key: partition.parts[-1] for partition in exported if partition.parts}
    splits = [split for split in recording.splits if _last_offsets(last_files, split)]
    with loop_thread() as thread:
        comparison = thread.run(_compare(last_files, replace(recording, splits=splits)))
    if comparison.replaced:
        return False
    # Lost messages cannot be compared, but then the export goes on only if the user accepts that.
    return bool(comparison.confirmed) or any(lost_exports(exported, recording))


def check_continuity(
    executors: TaskRunner, exported: Sequence[ExportedPartition], recording: Recording, failures: Failures
) -> list[str]:
    """Note in `failures` the queues whose source has lost exported messages. If gaps are allowed, return warnings."""
    last_files = {partition.key: partition.parts[-1] for partition in exported if partition.parts}
    diverged = set(_ended_earlier(last_files, recording))
    unchecked: dict[str, str] = {}
    splits = [split for split in recording.splits if _last_offsets(last_files, split)]
    if splits:
        tasks = replace(recording, splits=splits).split(2 * executors.slots)
        for comparison in executors.map(partial(_compare, last_files), tasks):
            diverged |= comparison.replaced
            unchecked |= comparison.unchecked
            failures |= comparison.failures
    warnings = [f"queue {name!r} was not checked for a restore: {reason}" for name, reason in sorted(unchecked.items())]
    for name, partition in sorted(diverged):
        text = (
            f"the source has lost the exported message {last_files[name, partition].stop - 1} of queue {name!r}, "
            f"partition {partition}, as after a restore; new messages up to that offset are left out"
        )
        if recording.allow_gaps:
            warnings.append(text)
        else:
            failures.setdefault(name, OffsetOutOfRange(f"{text}. Export to a new directory, or {GAP_ADVICE}"))
    return warnings


def _ended_earlier(last_files: _LastFiles, recording: Recording) -> Iterator[QueuePartition]:
    """The partitions that a running cluster has less of than the export. Any other source may just be older."""
    if recording.connection is None:
        return
    for split in recording.splits:
        for key, held in split.offsets.items():
            if key in last_files and held is not None and held.stop < last_files[key].stop:
                yield key


def _last_offsets(last_files: _LastFiles, split: InputSplit) -> dict[QueuePartition, int]:
    """The offsets of those last exported messages that the split may have."""
    return {
        key: last_files[key].stop - 1
        for key, held in split.offsets.items()
        if key in last_files and (held is None or last_files[key].stop - 1 in held)
    }


async def _compare(last_files: _LastFiles, recording: Recording) -> _Comparison:
    comparison = _Comparison(replaced=set(), unchecked={}, failures={}, confirmed=set())
    async with recording.client() as client:
        for split in recording.splits:
            offsets = _last_offsets(last_files, split)
            # A split of a cluster has one queue. The export itself reports the gaps and the damage that concern it.
            name, _partition = min(offsets)
            with isolated(name, None if client is None else comparison.failures), suppress(OffsetOutOfRange, Corrupted):
                for key, message in (await _messages_at(offsets, split, client)).items():
                    _compare_file(key, last_files[key], message, comparison)
    return comparison


async def _messages_at(
    offsets: Mapping[QueuePartition, int], split: InputSplit, client: PartitionClient | None
) -> dict[QueuePartition, pa.RecordBatch]:
    """Read one message of each of these partitions, if the split has it."""
    messages = {}
    unreached = set(offsets)
    resume = {key: offsets.get(key, OFFSET_MAX) for key in split.offsets}
    async with aclosing(split.read(client, resume)) as windows:
        async for window in windows:
            for key in unreached & window.keys():
                for block in window[key]:
                    if offsets[key] in blocks.offsets_of(block):
                        messages[key] = blocks.trim(block, range(offsets[key], offsets[key] + 1))
                    if offsets[key] < blocks.offsets_of(block).stop:
                        unreached.discard(key)
            if not unreached:
                break
    return messages


def _compare_file(key: QueuePartition, file: ExportedFile, message: pa.RecordBatch, comparison: _Comparison) -> None:
    """Note in `comparison` if the file does not end with this message, or cannot tell."""
    name, _partition = key
    try:
        last = export_files.last_message(file, COMPARED)
    except (Corrupted, AccessDenied, InvalidArgument, PermissionError) as error:
        comparison.unchecked[name] = str(error)
        return
    if last.equals(pa.Table.from_batches([message.select(COMPARED)])):
        comparison.confirmed.add(key)
    else:
        comparison.replaced.add(key)
