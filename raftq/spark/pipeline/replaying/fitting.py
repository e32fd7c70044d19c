"""Gives recorded messages the priorities and due times that they had in their source, for `raftq replay`.

A target queue with fewer abilities than its source may still do for the messages at hand. Only those tell, so they
are read once before anything is published.
"""

import time
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from raftq.base.limits import SECOND
from raftq.client.transport.queue_info import QueueInfo
from raftq.spark.pipeline import blocks
from raftq.spark.pipeline.delivery_options import fitted, highest_priority, takes_due_times
from raftq.spark.pipeline.recordings.recording import RecordedQueue, Recording, RecordingCursor
from raftq.spark.tasks import TaskRunner

_ADVICE: Final = "use --prefix to replay into a new queue"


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
    """Raise InvalidArgument if one of these queues, by source name, cannot keep a priority or a due time."""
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
