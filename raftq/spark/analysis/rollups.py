"""Runs a distributed GROUP BY over Arrow tables, for the statistics of `raftq analyze`.

A roll-up is a table of counts, sums and extremes by some keys. Each Spark task makes partial roll-ups of its
rows, `spread` routes them by key, and `added` merges them.

Sums are integers, so a report does not depend on the order in which Spark adds them.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from raftq.spark.analysis import columns

_UNMERGED_ROWS_MIN: Final = 200_000


class Rollup(NamedTuple):
    """How the rows of one kind of roll-up are merged. A column that it does not name is summed."""

    keys: tuple[str, ...]
    spread_by: str
    """The key whose hash chooses the task that merges a row."""
    minima: tuple[str, ...] = ()
    maxima: tuple[str, ...] = ()

    def merged(self, rows: pa.Table) -> pa.Table:
        """One row for each key. True counts as 1."""
        functions = {name: "sum" for name in rows.column_names if name not in self.keys}
        functions |= dict.fromkeys(self.minima, "min") | dict.fromkeys(self.maxima, "max")
        groups = rows.group_by(list(self.keys), use_threads=False)
        names = {f"{name}_{function}": name for name, function in functions.items()}
        return groups.aggregate(list(functions.items())).rename_columns(names)


Rollups = Mapping[Rollup, pa.Table]


def spread(rollups: Rollups, tasks: int) -> Iterator[tuple[int, Rollups]]:
    """Merge the rows, and divide them among the tasks that add them up. Each gets every kind."""
    merged = {kind: kind.merged(rows) for kind, rows in rollups.items()}
    empty = {kind: rows.schema.empty_table() for kind, rows in merged.items()}
    shares: dict[int, dict[Rollup, pa.Table]] = defaultdict(empty.copy)
    for kind, rows in merged.items():
        for task, share in columns.split(rows, _hashes(rows[kind.spread_by]) % tasks):
            shares[task][kind] = share
    yield from shares.items()


def _hashes(column: pa.ChunkedArray) -> np.ndarray:
    """Hash each value. Unlike `hash`, this gives the same result in every process."""
    if pa.types.is_integer(column.type):
        return columns.integers(column)
    distinct = column.unique().cast(pa.binary()).to_pylist()
    hashes = np.fromiter(map(zlib.crc32, distinct), np.int64)
    return np.asarray(hashes.take(columns.codes(column)))


def added(shares: Iterable[Rollups]) -> Rollups:
    """Merge partial roll-ups. Rows are merged whenever they have doubled, so memory depends only on the result."""
    tables: dict[Rollup, list[pa.Table]] = defaultdict(list)
    for share in shares:
        for kind, rows in share.items():
            pending = tables[kind]
            pending.append(rows)
            if sum(map(len, pending)) > 2 * len(pending[0]) + _UNMERGED_ROWS_MIN:
                tables[kind] = [kind.merged(pa.concat_tables(pending))]
    return {kind: kind.merged(pa.concat_tables(pending)) for kind, pending in tables.items()}
