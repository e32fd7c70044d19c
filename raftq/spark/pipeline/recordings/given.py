"""Applies the view (`raftq.spark.view`) to the blocks of a recording, so that each offset stays accounted for.

A message that is left out is no gap: an export lists its offset, as it does for one that `keep_last` has removed.
One of unknown kind is a gap, because it may have been delivered.
"""

from collections.abc import Iterator
from dataclasses import replace

import pyarrow as pa

from raftq.base.limits import OFFSET_MAX
from raftq.client.reading.absent import NO_OFFSETS, AbsentOffsets, OffsetSet, united
from raftq.spark.pipeline import blocks
from raftq.spark.view.kinds import Kind, PartitionKinds


def with_left_out(absent: AbsentOffsets, kinds: PartitionKinds) -> AbsentOffsets:
    """Add the offsets that the kinds list as given to no consumer. `absent` already has the skipped ones."""
    removed = absent.removed
    for kind in (Kind.DUPLICATE, Kind.CANCELLED, Kind.ERASED, Kind.REMOVED):
        removed |= kinds.offsets(kind)
    return replace(absent, removed=removed)


def known_parts(block: pa.RecordBatch, kinds: PartitionKinds, *, is_filtered: bool) -> Iterator[pa.RecordBatch]:
    """Yield the parts of a block that are committed, and with `is_filtered` also of a known kind."""
    offsets = blocks.offsets_of(block)
    committed = range(offsets.start, min(offsets.stop, OFFSET_MAX if kinds.end is None else kinds.end))
    unknown = kinds.offsets(Kind.UNKNOWN) if is_filtered else NO_OFFSETS
    for part in unknown.around(committed):
        yield block if part == offsets else blocks.trim(block, part)


def hidden_by_content(block: pa.RecordBatch, kinds: PartitionKinds) -> OffsetSet:
    """The offsets that are left out although the kinds may not list them, as those of an erased key in an archive."""
    if not kinds.columns:
        return NO_OFFSETS
    return united((offset, offset + 1) for offset in block["offset"].to_numpy()[~kinds.is_shown(block)].tolist())
