"""Converts columns between Arrow and numpy, and has the vectorized helpers that the analysis's tasks share.

In numpy, a time is a float of microseconds since 1970, which is exact until the year 2255. NaN stands for
null, so that a comparison with an unknown time is false.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftq.spark.time_span import TimeSpan

TIME: Final = pa.timestamp("us", "UTC")


def micros(times: pa.ChunkedArray) -> np.ndarray:
    return np.asarray(times.cast(pa.int64()).to_numpy(), np.float64)


def timestamps(times: np.ndarray) -> pa.Array:
    is_null = np.isnan(times)
    return pa.array(np.where(is_null, 0, times).astype(np.int64), TIME, mask=is_null)


def integers(column: pa.ChunkedArray) -> np.ndarray:
    """The column as a numpy array, with 0 for null."""
    return np.asarray(column.fill_null(0))


def is_among(column: pa.ChunkedArray, values: Iterable[object]) -> np.ndarray:
    return np.asarray(pc.is_in(column, pa.array(list(values), column.type)), bool)


def is_within(times: pa.ChunkedArray, span: TimeSpan) -> np.ndarray:
    values = micros(times)
    until = np.inf if span.until is None else span.until
    return np.asarray((values >= (span.since or 0)) & (values < until))


def codes(column: pa.ChunkedArray) -> np.ndarray:
    """Dictionary-encode a column: rows with equal values get the same small number."""
    return np.asarray(pc.index_in(column, column.unique()), np.int64)


def coalesce(times: np.ndarray, fallback: np.ndarray | float) -> np.ndarray:
    return np.where(np.isnan(times), fallback, times)


def only_where(condition: np.ndarray, times: np.ndarray) -> np.ndarray:
    return np.where(condition, times, np.nan)


def run_starts(*columns: np.ndarray) -> np.ndarray:
    """Whether each row is the first, or differs from the one before it."""
    starts = np.ones(len(columns[0]), bool)
    starts[1:] = np.logical_or.reduce([column[1:] != column[:-1] for column in columns])
    return starts


def latest(is_marked: np.ndarray) -> np.ndarray:
    """For each row, the last marked row up to it, or 0."""
    return np.maximum.accumulate(np.where(is_marked, np.arange(len(is_marked)), 0))


def expand(starts: np.ndarray, counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Enumerate ranges of integers. Returns, for each number in them, the row of its range and the number itself."""
    rows = np.repeat(np.arange(len(counts)), counts)
    return rows, (starts - counts.cumsum() + counts)[rows] + np.arange(len(rows))


def with_columns(table: pa.Table, **columns: object) -> pa.Table:
    """The table with these columns replaced or added."""
    return pa.table(dict(zip(table.column_names, table.columns, strict=True)) | columns)


def split(table: pa.Table, keys: np.ndarray) -> Iterator[tuple[int, pa.Table]]:
    """Each key with its rows, which keep their order."""
    distinct, counts = np.unique(keys, return_counts=True)
    if len(distinct) > 1:
        table = table.take(np.argsort(keys, kind="stable"))
    for key, stop, count in zip(distinct, counts.cumsum(), counts, strict=True):
        yield int(key), table.slice(stop - count, count)


def first_of_each(rows: pa.Table, key: str, limit: int) -> pa.Table:
    """The first `limit` rows for each value of the integer column `key`."""
    numbers = integers(rows[key])
    order = np.argsort(numbers, kind="stable")
    places = np.arange(len(rows)) - latest(run_starts(numbers[order]))
    return rows.take(order[places < limit])
