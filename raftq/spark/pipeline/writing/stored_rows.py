"""Matches rows with stored messages of equal content, priority and due time, each message at most once.

When Spark repeats a task, the sink uses this to skip the rows that an earlier attempt has published.

A position is a partition and an offset in one integer.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np
import pyarrow as pa
from xxhash import xxh3_128_digest

from raftq.spark.pipeline import blocks

_OFFSET_BITS: Final = 53
"""No offset has more, and the other ten bits of a signed 64-bit number hold any partition."""

Runs = list[tuple[int, int]]
"""Positions as ranges, which keeps a task's result small."""


def position(partition: int, offset: int) -> int:
    return partition << _OFFSET_BITS | offset


def to_runs(positions: np.ndarray) -> Runs:
    """Distinct positions as ascending ranges."""
    if not len(positions):
        return []
    positions = np.sort(positions)
    breaks = np.flatnonzero(np.diff(positions) != 1)
    starts, lasts = positions[np.r_[0, breaks + 1]], positions[np.r_[breaks, -1]]
    return list(zip(starts.tolist(), (lasts + 1).tolist(), strict=True))


def from_runs(runs: Runs) -> np.ndarray:
    return np.concatenate([np.zeros(0, np.int64), *(np.arange(*run) for run in runs)])


def spans(positions: np.ndarray) -> Iterator[tuple[int, range]]:
    """Each partition among the positions, and the offsets from its first to its last."""
    partitions, offsets = np.divmod(positions, 1 << _OFFSET_BITS)
    for partition in np.unique(partitions).tolist():
        found = offsets[partitions == partition]
        yield partition, range(int(found.min()), int(found.max()) + 1)


def _fingerprints(rows: pa.RecordBatch) -> np.ndarray:
    options = np.stack([rows["priority"].to_numpy(), blocks.due_us(rows)], axis=1).view("V16").ravel().tolist()
    digests = [
        xxh3_128_digest(b"".join([xxh3_128_digest(value or b"") for value in row]))
        for row in zip(options, *(blocks.to_list(rows[name]) for name in blocks.CONTENT), strict=True)
    ]
    return np.frombuffer(b"".join(digests), "S16")


class StoredRows:
    """The fingerprints and positions of stored messages, in 32 bytes each. Add every block before any other call."""

    def __init__(self) -> None:
        self._added: list[tuple[np.ndarray, np.ndarray]] = []
        self._fingerprints: np.ndarray = np.zeros(0, "S16")
        self._positions: np.ndarray = np.zeros(0, np.int64)
        self._taken: np.ndarray = np.zeros(0, np.int64)
        """At the first of equal fingerprints, how many of them were matched."""
        self._matched = [np.zeros(0, np.int64)]

    def add(self, partition: int, block: pa.RecordBatch) -> None:
        positions = block["offset"].to_numpy() + position(partition, 0)
        self._added.append((_fingerprints(block), positions))

    def _sort(self) -> None:
        if self._added:
            fingerprints, positions = map(np.concatenate, zip(*self._added, strict=True))
            order = np.argsort(fingerprints, kind="stable")
            self._fingerprints, self._positions = fingerprints[order], positions[order]
            self._taken, self._added = np.zeros(len(order), np.int64), []

    def exclude(self, positions: np.ndarray) -> None:
        """Forget these messages. Call it before `unmatched`."""
        self._sort()
        kept = ~np.isin(self._positions, positions)
        self._fingerprints, self._positions = self._fingerprints[kept], self._positions[kept]

    def positions(self) -> np.ndarray:
        self._sort()
        return self._positions

    def matched(self) -> np.ndarray:
        """The positions of the messages that rows were matched with."""
        return np.concatenate(self._matched)

    def unmatched(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """The rows for which no equal message is left. Of equal rows, the first are matched."""
        if not len(self.positions()) or not len(rows):
            return rows
        wanted = _fingerprints(rows)
        order = np.argsort(wanted, kind="stable")
        wanted = wanted[order]
        rank = np.arange(len(wanted)) - np.searchsorted(wanted, wanted)
        first = np.searchsorted(self._fingerprints, wanted)
        at = first + self._taken.take(first, mode="clip") + rank
        is_found = at < np.searchsorted(self._fingerprints, wanted, "right")
        np.add.at(self._taken, first[is_found], 1)
        self._matched.append(self._positions[at[is_found]])
        return rows.take(np.sort(order[~is_found]))
