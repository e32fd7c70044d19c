"""Represents sets of messages as ranges of offsets, and filters Arrow tables by such sets.

An analysis uses it to select the older messages whose history it looks up in an archive.
"""

from collections.abc import Iterator, Mapping
from typing import Final

import numpy as np
import pyarrow as pa

from raftq.spark.analysis import columns
from raftq.spark.analysis.columns import integers

PartitionId = tuple[int, int]
"""A queue's id and a partition's number."""
Ranges = np.ndarray
"""Rows of a start and a stop. They ascend, and do not touch."""
Messages = Mapping[PartitionId, Ranges]

_NO_RANGES: Final = np.zeros((0, 2), np.int64)
_OFFSET_MAX: Final = np.iinfo(np.int64).max


def covering(starts: np.ndarray, stops: np.ndarray, *, limit: int) -> Ranges:
    """At most `limit` ranges that cover the given ones. The smallest holes between them are closed first."""
    order = np.argsort(starts, kind="stable")
    starts = starts[order]
    reached = np.maximum.accumulate(stops[order])
    holes = starts[1:] - reached[:-1]
    widest = np.argsort(-holes, kind="stable")[: limit - 1]
    before_holes = np.sort(widest[holes[widest] > 0])
    firsts = np.append(0, before_holes + 1)
    lasts = np.append(before_holes, len(starts) - 1)
    return np.column_stack([starts[firsts], reached[lasts]])


def overlaps(ranges: Ranges, start: int, stop: int) -> bool:
    return bool(((ranges[:, 0] < stop) & (start < ranges[:, 1])).any())


def by_partition(table: pa.Table) -> Iterator[tuple[PartitionId, pa.Table]]:
    for queue, of_queue in columns.split(table, integers(table["queue"])):
        for number, rows in columns.split(of_queue, integers(of_queue["partition"])):
            yield (queue, number), rows


def rows_of(table: pa.Table, messages: Messages) -> pa.Table:
    """The part of a table of events or of messages that concerns these messages."""
    parts = [_cut(rows, messages[key]) for key, rows in by_partition(table) if key in messages]
    return pa.concat_tables([table[:0], *parts])


def rows_without(table: pa.Table, messages: Messages) -> pa.Table:
    """The part that `rows_of` leaves out."""
    parts = [_cut(rows, _complement(messages.get(key, _NO_RANGES))) for key, rows in by_partition(table)]
    return pa.concat_tables([table[:0], *parts])


def _complement(ranges: Ranges) -> Ranges:
    return np.concatenate([[0], ranges.ravel(), [_OFFSET_MAX]]).reshape(-1, 2)


def _cut(rows: pa.Table, ranges: Ranges) -> pa.Table:
    """A row for each overlap of a row with a range. Without the column `count`, a row is one message."""
    has_counts = "count" in rows.column_names
    start = integers(rows["offset"])
    stop = start + (integers(rows["count"]) if has_counts else 1)
    first = np.searchsorted(ranges[:, 1], start, side="right")
    end = np.searchsorted(ranges[:, 0], stop)
    row, overlapping = columns.expand(first, np.maximum(end - first, 0))
    if not has_counts:
        return rows.take(row)
    start = np.maximum(start[row], ranges[overlapping, 0])
    stop = np.minimum(stop[row], ranges[overlapping, 1])
    return columns.with_columns(rows.take(row), offset=start, count=stop - start)
