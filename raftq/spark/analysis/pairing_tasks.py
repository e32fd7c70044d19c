"""Shuffles an analysis's events so that all those of a message meet in one Spark task, which runs `pairing`.

They can come from any part of any Raft group's log. Each task gets one bucket: some blocks of consecutive
offsets. Events are shuffled as ranges of offsets, so a batch costs one row until it is paired.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import numpy as np
import pyarrow as pa

from raftq.spark.analysis import columns, pairing
from raftq.spark.analysis.columns import integers
from raftq.spark.analysis.event_tables import EMPTY, EVENTS, EventTables, joined
from raftq.spark.analysis.pairing import Restatement
from raftq.spark.datasets import Dataset, Keyed
from raftq.spark.tasks import TaskRunner

_BLOCK_OFFSETS: Final = 1_024
"""A block cannot be divided, and must fit a task even if its queue has hundreds of subscriptions."""
_BUCKET_ROWS_MIN: Final = 100_000
_ROWS_PER_BUCKET: Final = 700_000
"""A task sorts about this many events and messages in memory. A longer log takes more tasks, not more memory."""


def bucket_count(tasks: TaskRunner, rows: int) -> int:
    return tasks.task_count(rows, size_min=_BUCKET_ROWS_MIN, size_max=_ROWS_PER_BUCKET)


def paired(
    event_tables: Dataset, *, buckets: int, names: Mapping[int, str], restatements: Sequence[Restatement], since: int
) -> Dataset:
    """A table of `pairing.PERIODS` for each of this many buckets."""
    pair = partial(_pair, names=names, restatements=restatements, since=since)
    return event_tables.map(partial(_scatter, buckets, _BLOCK_OFFSETS)).reduce(pair, tasks=buckets)


def _pair(shares: Iterable[EventTables], **context: Any) -> pa.Table:
    return pairing.periods_of(joined(shares), **context)


def _scatter(buckets: int, block_offsets: int, tables: EventTables) -> Keyed:
    def by_bucket(table: pa.Table) -> dict[int, pa.Table]:
        # The factors are primes, so that the first blocks of many partitions go to different buckets.
        first = integers(table["queue"]) * 1_000_003 + integers(table["partition"]) * 10_007
        blocks = integers(table["offset"]) // block_offsets
        return dict(columns.split(table, (first + blocks) % buckets))

    ranges = tables.events.select(EVENTS.names).filter(tables.events["subscription"].is_valid())
    events = by_bucket(_cut_at_blocks(ranges, block_offsets))
    messages = by_bucket(tables.messages)
    for bucket in sorted(events.keys() | messages.keys()):
        yield (bucket, EventTables(events.get(bucket, EMPTY.events), messages.get(bucket, EMPTY.messages)))


def _cut_at_blocks(ranges: pa.Table, block_offsets: int) -> pa.Table:
    start = integers(ranges["offset"])
    stop = start + integers(ranges["count"])
    first_block = start // block_offsets
    block_counts = np.where(stop > start, (stop - 1) // block_offsets - first_block + 1, 0)
    rows, block = columns.expand(first_block, block_counts)
    start = np.maximum(start[rows], block * block_offsets)
    stop = np.minimum(stop[rows], (block + 1) * block_offsets)
    return columns.with_columns(ranges.take(rows), offset=start, count=stop - start)
