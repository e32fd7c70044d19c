"""Checks the target of `raftq replay`, before and after it is published to.

It must keep the priorities and due times that the messages had in their source, and must not be that source under
another id. Afterwards, consumers must be able to get what was published.
"""

import time
from collections import Counter
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftq.base.limits import OFFSET_MAX, SECOND
from raftq.broker.queue.structures.ranges import union
from raftq.client.partitions import PartitionClient
from raftq.client.results import SubscriptionCounts
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import InvalidArgument
from raftq.spark.cluster_connection import Connection, PipelineClient
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.blocks import fitted, highest_priority, takes_due_times
from raftq.spark.pipeline.export_continuity import COMPARED
from raftq.spark.pipeline.recordings.recording import QueuePartition, RecordedQueue, Recording, RecordingCursor
from raftq.spark.task_runner import TaskRunner

_ADVICE: Final = "use --prefix to replay into a new queue"

_Inherited = Mapping[QueuePartition, range]
"""By the source's partition, the offsets that the target retains from before its last jump."""


def for_target(rows: pa.RecordBatch, source: RecordedQueue, target: QueueInfo, *, now_us: int) -> pa.RecordBatch:
    """Return the rows as the target is to store them. Raises InvalidArgument if it cannot."""
    # A queue stores a priority above its highest, and takes it for that one.
    priorities = np.minimum(rows["priority"].to_numpy(), highest_priority(source.config))
    rows = rows.set_column(rows.schema.get_field_index("priority"), "priority", pa.array(priorities, pa.int32()))
    if (delay := unrecorded_delay(source, target)) is not None:
        own = blocks.due_us(rows)
        rows = blocks.with_due(rows, np.where(own == 0, blocks.micros(rows["log_time"]) + delay, own))
    return fitted(rows, target, now_us=now_us, advice=_ADVICE)


def unrecorded_delay(source: RecordedQueue, target: QueueInfo) -> int | None:
    """How long after its send a message without a due time is due. None leaves it to the target's `delay`."""
    delay: int = source.config.get("delay_us", 0)
    if source.unfiltered:  # What releases before 0.10.0 have exported lacks the due times that the delay gave.
        return delay if delay > target.config.get("delay_us", 0) else None
    return 0 if delay else None  # It was sent before the queue had its delay.


def refuse_unfit(executors: TaskRunner, recording: Recording, targets: Mapping[str, QueueInfo]) -> None:
    """Raise InvalidArgument if one of these queues, by source name, cannot keep a priority or a due time.

    A target queue with fewer abilities than its source may still do for the messages at hand. Only those tell, so they
    are read once before anything is published.
    """
    lesser = {name: info for name, info in targets.items() if _is_lesser(info, recording.queues[name])}
    splits = [split for split in recording.splits if any(name in lesser for name, _ in split.offsets)]
    if splits:
        executors.map(partial(_try_messages, lesser), replace(recording, splits=splits).split(executors.slots))


def _is_lesser(target: QueueInfo, source: RecordedQueue) -> bool:
    has_fewer_priorities = highest_priority(target.config) < highest_priority(source.config)
    return has_fewer_priorities or takes_due_times(target.config) < takes_due_times(source.config)


async def _try_messages(targets: Mapping[str, QueueInfo], recording: Recording) -> None:
    now_us = int(time.time() * SECOND)
    async with recording.client() as client:
        for split in recording.splits:
            async with aclosing(RecordingCursor(recording, client).read(split)) as windows:
                async for window in windows:
                    for (name, _), found in window.items():
                        for block in found if name in targets else ():
                            for_target(block, recording.queues[name], targets[name], now_us=now_us)


def refuse_restored_source(
    executors: TaskRunner, recording: Recording, connection: Connection, targets: Mapping[str, QueueInfo]
) -> None:
    """Raise InvalidArgument if one of these queues, by source name, has inherited messages of the recording.

    A restore, a promotion or a recovery can give a queue another id. Its offsets then jump, and what it retains from
    before the jump is the source's messages, at their offsets. One message of each partition is compared.
    """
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


class SubscriptionOutcomes(NamedTuple):
    """A target partition's subscriptions before and after a replay."""

    before: Mapping[str, SubscriptionCounts]
    after: Mapping[str, SubscriptionCounts]
    filtered: Mapping[str, int] = {}
    """How many of the replayed messages each subscription does not want."""


async def find_problem(
    client: PipelineClient, queue: QueueInfo, partition: int, replayed: list[range], outcomes: SubscriptionOutcomes
) -> str | None:
    """Why consumers may not get the messages at the offsets `replayed`, or None.

    A queue can store a message and never deliver it: as a duplicate, or because its timestamp is too old, it has
    expired, or the queue is full. A subscription counts each of those as dead or discarded. If the counts grew only
    by what filters do not want, nothing was lost. Otherwise the check looks for proof that the others were delivered
    first, or were not replayed messages.
    """
    if not replayed:
        return None
    config, (before, after, filtered) = queue.config, outcomes
    waiting_us = config.get("delay_us") or config.get("reorder_window_us", 0)
    if 0 < config.get("message_ttl_us", 0) <= waiting_us:
        return "its message_ttl ends before its messages become ready"
    if not after and config.get("retain") != "log":
        return "it has no subscription, so it keeps no message for consumers"
    ours, start = union((each.start, each.stop) for each in replayed), replayed[0].start
    # A subscription that began meanwhile also counts as discarded what the others had settled.
    for name in sorted(before.keys() & after.keys() or after):
        then, now = before.get(name, SubscriptionCounts()), after[name]
        intended = filtered.get(name, 0)
        unexplained = now.dead + now.discarded - then.dead - then.discarded - intended
        if unexplained <= 0:
            continue
        reasons = Counter[str]()
        async for offset, deliveries, reason in client.dead_offsets(queue, partition, name, start):
            if deliveries or not ours.overlaps(offset, offset + 1):
                unexplained -= 1
            else:
                reasons[reason] += 1
        if reasons:
            return (
                f"subscription {name!r} dead-lettered {reasons.total():,} replayed messages "
                f"without delivering them ({', '.join(sorted(reasons))})"
            )
        if unexplained > 0 and len(after) == 1:
            unsettled = await client.unsettled(queue, partition, start)
            parts = (part for each in unsettled for part in ours.covered(each.start, each.stop))
            pending = sum(high - low for low, high in parts)
            unexplained = min(unexplained, ours.count() - intended - pending)
        if unexplained > 0:
            return (
                f"subscription {name!r} discarded or dead-lettered up to {unexplained:,} replayed "
                "messages, for example for a known dedup id, a TTL or a size limit"
            )
    return None
