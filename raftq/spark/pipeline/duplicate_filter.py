"""Leaves out of a live read the messages that deduplication has kept from consumers."""

from collections.abc import Callable

import numpy as np
import pyarrow as pa

from raftq.client.reading.duplicates import Duplicates
from raftq.client.reading.requests import QueueReads
from raftq.ids import Partition


class DuplicateFilter:
    """Takes one partition's blocks in the order of their offsets.

    It also leaves out the messages with a dedup id whose records are gone, because a duplicate among
    them would pass for a new message. `on_gap` gets their offsets.
    """

    def __init__(self, reads: QueueReads, partition: int, on_gap: Callable[[range], None]) -> None:
        self._duplicates = Duplicates(reads, Partition(partition), are_skipped=True)
        self._on_gap = on_gap
        self._recorded_from = 0

    async def originals(self, block: pa.RecordBatch) -> pa.RecordBatch:
        """Raises: UnsupportedVersion if the node does not report duplicates."""
        has_id = block["dedup_hash"].is_valid().to_numpy(zero_copy_only=False)
        if not has_id.any():
            return block
        offsets = block["offset"].to_numpy()
        start, stop = int(offsets[0]), int(offsets[-1]) + 1
        if stop > self._duplicates.known_until:
            self._recorded_from = await self._duplicates.learn(start, stop)
        is_folded = np.isin(offsets, list(self._duplicates.folded.within(start, stop)))
        is_unknown = has_id & (is_folded | (offsets < self._recorded_from))
        if len(unknown := offsets[is_unknown]):
            self._on_gap(range(int(unknown[0]), int(unknown[-1]) + 1))
        is_duplicate = np.isin(offsets, list(self._duplicates.recorded(start, stop)))
        return block.filter(pa.array(~(is_duplicate | is_unknown)))
