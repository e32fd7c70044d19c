"""Notices that the target of `raftq replay` is its own source under another id.

A restore, a promotion or a recovery can give a queue another id. Its offsets then jump, and what it retains from
before the jump is the source's messages, at their offsets. One message of each partition is compared.
"""

from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import replace
from functools import partial

import pyarrow as pa

from raftq.base.limits import OFFSET_MAX
from raftq.client.partitions import PartitionClient
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument
from raftq.spark.connection import Connection
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.export_continuity import COMPARED
from raftq.spark.pipeline.recordings.recording import QueuePartition, Recording
from raftq.spark.tasks import TaskRunner

_Inherited = Mapping[QueuePartition, range]
"""By the source's partition, the offsets that the target retains from before its last jump."""


def refuse_restored_source(
    executors: TaskRunner, recording: Recording, connection: Connection, targets: Mapping[str, QueueInfo]
) -> None:
    """Raise InvalidArgument if one of these queues, by source name, has inherited messages of the recording."""
    inherited = connection.call(partial(_inherited, targets))
    splits = [split for split in recording.splits if inherited.keys() & split.offsets.keys()]
    if splits:
        parts = replace(recording, splits=splits).split(executors.slots)
        executors.map(partial(_compare, connection, targets, inherited), parts)


async def _inherited(targets: Mapping[str, QueueInfo], client: PartitionClient) -> _Inherited:
    found = {}
    for name, info in targets.items():
        for partition, (held, jumps) in enumerate(await client.extents(info)):
            if jumps and held.start < jumps[-1].start:
                found[name, partition] = range(held.start, jumps[-1].start)
    return found


async def _compare(
    connection: Connection, targets: Mapping[str, QueueInfo], inherited: _Inherited, recording: Recording
) -> None:
    async with recording.client() as source, connection.client() as client:
        for split in recording.splits:
            unseen = inherited.keys() & split.offsets.keys()
            resume = {key: inherited[key].start if key in unseen else OFFSET_MAX for key in split.offsets}
            async with aclosing(split.read(source, resume)) as windows:
                async for window in windows:
                    for name, partition in unseen & window.keys():
                        for block in window[name, partition]:
                            if await _is_decided(client, targets[name], partition, inherited[name, partition], block):
                                unseen.remove((name, partition))
                                break
                    if not unseen:
                        break


async def _is_decided(
    client: PartitionClient, target: QueueInfo, partition: int, inherited: range, block: pa.RecordBatch
) -> bool:
    """Whether the block shows that the target partition is another one. Raises InvalidArgument if it is the same."""
    offsets = blocks.offsets_of(block)
    shared = range(max(offsets.start, inherited.start), min(offsets.stop, inherited.stop))
    async with aclosing(blocks.fetch_runs(client, target, partition, shared)) as runs:
        async for run in runs:
            for stored in run.blocks:
                recorded = blocks.trim(block, blocks.offsets_of(stored[:1]))
                if recorded.select(COMPARED).equals(stored[:1].select(COMPARED)):
                    raise InvalidArgument(
                        f"queue {target.name!r} is a restored copy of the source, and would be replayed into itself; "
                        "use another cluster or --prefix, or --into-source to deliver its messages again"
                    )
                return True
    return offsets.stop >= inherited.stop
