"""Plans how to cut a filtered subscription's messages out of a stored batch, so that it downloads no others.

`delivered_batches.py` does the cutting. The messages are scattered, and a batch for each would cost more CPU
than the download. So one partial batch (an `excerpt`) spans several of them, with the messages between them
left empty. A client reads only the offsets that are delivered.
"""

from collections.abc import Sequence
from typing import Final

from raftq.base import batch
from raftq.base.limits import KIB

Positions = tuple[int, int]
"""The positions [start, stop) in a batch."""

_GAP_BYTES_MAX: Final = 512
"""An empty message still takes bytes in each column. Where those add up to more, a new partial batch begins."""

_SAVING_MIN_PER_RANGE: Final = 2 * KIB
"""Cutting out a range costs a node about 20 microseconds, which a smaller saving is not worth."""


def plan_excerpts(data: batch.Buffer, wanted: Sequence[Positions]) -> list[list[Positions]] | None:
    """Group the ascending `wanted` ranges by partial batch; None if the batch is better sent whole.

    It reads only columns, so a compressed batch is not unpacked unless that saves bytes.
    """
    saving_min = max(_SAVING_MIN_PER_RANGE * len(wanted), len(data) // 3)
    if saving_min >= len(data):
        return None
    header = batch.read_header(data)
    gap_max = _GAP_BYTES_MAX * header.count // batch.columns_bytes(header.flags, header.count)
    excerpts: list[list[Positions]] = []
    previous_stop = None
    for start, stop in wanted:
        if previous_stop is None or start - previous_stop > gap_max:
            excerpts.append([])
        excerpts[-1].append((start, stop))
        previous_stop = stop
    size = 0
    for ranges in excerpts:
        count = ranges[-1][1] - ranges[0][0]
        size += batch.HEADER_BYTES + batch.columns_bytes(header.flags, count)
    for name in ("body_length", "key_length", "header_length"):
        if (lengths := batch.column(data, header, name)) is not None:
            size += sum([sum(lengths[start:stop]) for start, stop in wanted])
    return excerpts if len(data) - size >= saving_min else None
