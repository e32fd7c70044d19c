"""Carries the priorities and due times of rows over to a queue, for the Spark sink and for `raftq replay`.

A queue that cannot keep one is refused. It would otherwise deliver the message early, or in another order.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa

from raftq.base.limits import DELAY_US_MAX
from raftq.client.partitions import Columns
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import InvalidArgument
from raftq.spark.pipeline import blocks


def highest_priority(config: Mapping[str, Any]) -> int:
    return int(config.get("priorities", 1)) - 1


def takes_due_times(config: Mapping[str, Any]) -> bool:
    return config.get("ordering") != "timestamp"


def fitted(rows: pa.RecordBatch, queue: QueueInfo, *, now_us: int, advice: str) -> pa.RecordBatch:
    """Return rows whose `priority` and `deliver_at` are as the queue will store them. Raises: InvalidArgument."""
    priorities, highest = rows["priority"].to_numpy(), highest_priority(queue.config)
    if len(unfit := priorities[(priorities < 0) | (priorities > highest)]):
        has = f"only the priorities 0 to {highest}" if highest else "no priorities"
        raise InvalidArgument(f"a message has priority {unfit[0]}, but queue {queue.name!r} has {has}; {advice}")
    if rows["deliver_at"].null_count == len(rows):
        return rows
    # A batch takes a smaller time for a delay.
    has_time = rows["deliver_at"].is_valid().to_numpy(zero_copy_only=False)
    due = np.where(has_time, np.maximum(blocks.due_us(rows), DELAY_US_MAX + 1), 0)
    if takes_due_times(queue.config):
        return blocks.with_due(rows, due)
    if due.max() > now_us:
        raise InvalidArgument(f"a message is not due yet, but queue {queue.name!r} is ordered by timestamp; {advice}")
    return blocks.with_due(rows, np.zeros_like(due))


def columns_of(rows: pa.RecordBatch) -> Columns:
    """Convert rows that are `fitted` for publishing."""
    priorities = rows["priority"].to_numpy()
    return blocks.to_columns(rows)._replace(
        priorities=priorities.tolist() if priorities.any() else None,
        due=blocks.due_us(rows).tolist() if rows["deliver_at"].null_count < len(rows) else None,
    )
