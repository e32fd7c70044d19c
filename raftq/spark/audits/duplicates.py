"""Checks that no message of a producer is in the log twice.

A producer numbers its messages in each partition. If two batches of one epoch have overlapping sequence
numbers and different offsets, a retry was stored as a new batch. Batches without a producer have no
sequence numbers, and compacted batches have lost theirs, so neither can be checked. The figure
`without_body` counts the compacted messages.

Each arrival of a partition is checked by itself, together with the batches that it imported.
"""

from collections.abc import Iterable
from typing import Final

from raftq.spark.audits.tally import Tally
from raftq.spark.report import Finding

NAME: Final = "duplicates"

Epoch = tuple[int, int, int, int, int]
"""A queue, a partition, its arrival, a producer and its epoch."""
Run = tuple[int, int, int, int, int]
"""Batches without a gap in their sequence numbers: the sequence number and offset of the first, those
of the last, and the sequence number at which that ends."""


def merge(group: int, key: Epoch, runs: Iterable[Run], tally: Tally) -> list[Run]:
    """Join single batches, or the runs of intervals, and report each overlap."""
    queue, partition, _, producer, epoch = key
    merged: list[Run] = []
    for run in sorted(runs, key=lambda run: (run[0], run[1])):
        sequence, offset, _, _, end = run
        if not merged or sequence > merged[-1][4]:
            merged.append(run)
            continue
        first, first_offset, last, last_offset, reach = merged[-1]
        if sequence < reach:
            other = (
                f"the batch at offset {last_offset}"
                if sequence >= last
                else f"a batch between offsets {first_offset} and {last_offset}"
            )
            detail = (
                f"sequence {sequence} of producer {producer}, epoch {epoch}, is also in {other}"
            )
            tally.add(Finding(NAME, False, None, group, queue, partition, offset, detail))
        if end >= reach:
            merged[-1] = first, first_offset, run[2], run[3], end
    return merged
