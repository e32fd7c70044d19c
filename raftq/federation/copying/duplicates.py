"""Finds the messages that the source of a mirror, or of a move between clusters, has discarded as duplicates.

The copy must not deliver them either. Its target cannot find them by itself, because its `dedup_window`
runs by the time of copying, not by the time at which the source got the messages.

Rules:

1. The source's records decide wherever it has them (`client/reading/duplicate_records.py`).
2. Where it has none, the finder guesses: it applies the source's window to the source's log times.
   Otherwise a copy of old history would deliver all of its duplicates.
3. Where the source has reduced its records of finished messages to counts ("folded" them), a guess never
   drops a message that one of its subscriptions still needs. The batches around such a message may be
   gone, so a guess about it can be wrong.
4. Messages that were removed by key take no part in guesses. Such a message may be a duplicate whose
   original is no longer stored, and would then start a window that drops a retained message.
"""

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftq.base.batch import ALWAYS_REPEATED, DEDUP, NO_DEDUP, Batch, read_header
from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient, StoredBatch
from raftq.client.reading.absent import NO_OFFSETS, OffsetSet
from raftq.client.reading.duplicate_records import DuplicateRecords, UnexplainedDiscards
from raftq.client.transport.queue_info import QueueInfo
from raftq.federation.copying.publish_options import OptionHistory


class _BatchIds(NamedTuple):
    """The dedup ids of one batch, for the messages that have one."""

    log_time: int
    by_offset: dict[int, bytes]


class DuplicateFinder:
    """Finds the duplicates of one partition. Guesses depend on earlier messages, so it must be read in order."""

    def __init__(self, source: PartitionClient, queue: QueueInfo, partition: int) -> None:
        self._source = source
        self._request = ops.UNSETTLED(start=0, name=queue.name, partition=partition)
        self._first_seen: OrderedDict[bytes, int] = OrderedDict()
        """For guessing: the log time at which each id within the window was first used, oldest first."""

    async def among(
        self, batches: Sequence[StoredBatch], offsets: range, history: OptionHistory, removed: OffsetSet = NO_OFFSETS
    ) -> set[int]:
        """Return those of `offsets` in these batches that are duplicates, and not `removed`."""
        with_ids = list(_dedup_ids(batches, offsets, removed))
        if not with_ids:
            return set()
        start = min(with_ids[0].by_offset)
        stop = max(with_ids[-1].by_offset) + 1
        records = DuplicateRecords(start, stop, unexplained=UnexplainedDiscards.NONE)
        await records.fetch(self._page_at)

        recorded = records.duplicates_within(start, stop)
        duplicates: set[int] = set()
        guessed: set[int] = set()
        for batch in with_ids:
            for offset, dedup_id in batch.by_offset.items():
                if offset in recorded:
                    duplicates.add(offset)
                elif offset < records.recorded_from:
                    window_us = history.at(offset).dedup_window_us
                    if self._guess(dedup_id, log_time=batch.log_time, window_us=window_us):
                        guessed.add(offset)
        if guessed:  # See rule 3.
            await records.fetch_needed(self._page_at, stop)
            duplicates.update(offset for offset in guessed if offset not in records.needed)
        return duplicates

    async def _page_at(self, start: int) -> ops.Unsettled:
        return await self._source.call(ops.Call[ops.Unsettled](self._request, start=start))

    def _guess(self, dedup_id: bytes, *, log_time: int, window_us: int) -> bool:
        """Return whether the id was used within the window. If it was not, remember this use."""
        first_seen = self._first_seen
        while first_seen:
            oldest_time = next(iter(first_seen.values()))
            if oldest_time > log_time - window_us:
                break
            first_seen.popitem(last=False)
        if dedup_id in first_seen or dedup_id == ALWAYS_REPEATED:
            return True
        first_seen[dedup_id] = log_time
        return False


def _dedup_ids(batches: Sequence[StoredBatch], offsets: range, removed: OffsetSet) -> Iterator[_BatchIds]:
    """Yield the ids of each batch that has any among `offsets`."""
    for stored in batches:
        if not read_header(stored.data).flags & DEDUP:
            continue
        dedup_ids = Batch(bytes(stored.data)).dedup_hashes
        by_offset = {
            offset: dedup_id
            for offset, dedup_id in enumerate(dedup_ids, stored.base_offset)
            if dedup_id != NO_DEDUP and offset in offsets and offset not in removed
        }
        if by_offset:
            yield _BatchIds(stored.log_time, by_offset)
