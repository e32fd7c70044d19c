"""Checks that the source of `raftq export` continues the messages that the export holds.

An export continues at an offset. A cluster that has lost messages, as in a cold restore, keeps its id and gives their
offsets to other messages, which the export would pass over. So each partition's last exported message is compared with
the source's message of that offset. Nothing is concluded if either side has deleted it.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

import pyarrow as pa

from raftq.base.limits import OFFSET_MAX
from raftq.client.partitions import PartitionClient
from raftq.errors import Corrupted, OffsetOutOfRange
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
from raftq.spark.tasks import TaskRunner

_COMPARED: Final = ["key", "body", "timestamp"]
"""The log time is left out, because a copy in another cluster can have its own."""

_LastFiles = Mapping[QueuePartition, ExportedFile]


def check_continuity(
    executors: TaskRunner, exported: Sequence[ExportedPartition], recording: Recording, failures: Failures
) -> list[str]:
    """Note in `failures` the queues whose source has lost exported messages. If gaps are allowed, return warnings."""
    last_files = {partition.key: partition.parts[-1] for partition in exported if partition.parts}
    diverged = set(_ended_earlier(last_files, recording))
    splits = [split for split in recording.splits if _last_offsets(last_files, split)]
    if splits:
        tasks = replace(recording, splits=splits).split(2 * executors.slots)
        for replaced, failed in executors.map(partial(_find_replaced, last_files), tasks):
            diverged |= replaced
            failures |= failed
    warnings = []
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


async def _find_replaced(last_files: _LastFiles, recording: Recording) -> tuple[set[QueuePartition], Failures]:
    """The partitions in which another message has the offset of the last exported one, and the errors of queues."""
    replaced = set()
    failures: Failures = {}
    async with recording.client() as client:
        for split in recording.splits:
            offsets = _last_offsets(last_files, split)
            # A split of a cluster has one queue. The export itself reports the gaps and the damage that concern it.
            name, _partition = min(offsets)
            with isolated(name, None if client is None else failures), suppress(OffsetOutOfRange, Corrupted):
                for key, message in (await _messages_at(offsets, split, client)).items():
                    if not _is_last_of(last_files[key], message):
                        replaced.add(key)
    return replaced, failures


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


def _is_last_of(file: ExportedFile, message: pa.RecordBatch) -> bool:
    """Whether the file ends with this message. A damaged file proves no difference, and a replay reports it."""
    try:
        last = export_files.last_message(file, _COMPARED)
    except Corrupted:
        return True
    return bool(last.equals(pa.Table.from_batches([message.select(_COMPARED)])))
