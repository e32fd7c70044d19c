"""Implements the Spark source's option `skipDuplicates`: leaves out what deduplication has kept from consumers.

A duplicate send is stored in the log, and the partition keeps a record that it is a duplicate. A read by offset
must ask for those records. A stretch is one fetched range of offsets, with its batches.
"""

from collections.abc import Callable, Iterator

from raftq.base.batch import DEDUP, NO_DEDUP, Batch, read_header
from raftq.base.ids import Partition
from raftq.client.reading.absent import united
from raftq.client.reading.duplicates import ReaderDuplicates
from raftq.client.reading.requests import QueueReads, Stretch


class DuplicateFilter:
    """Filters one partition's stretches, in order and at once, because removing a message also drops its record.

    It also leaves out the messages with a dedup id whose records are gone, because a duplicate among
    them would pass for a new message. `on_gap` gets their offsets.
    """

    def __init__(self, reads: QueueReads, partition: int, on_gap: Callable[[range], None]) -> None:
        self._duplicates = ReaderDuplicates(reads, Partition(partition))
        self._on_gap = on_gap
        self._recorded_from = 0

    async def originals(self, stretch: Stretch) -> Stretch:
        """Mark the unwanted offsets as removed."""
        if not any(read_header(stored.data).flags & DEDUP for stored in stretch.batches):
            return stretch
        duplicates = self._duplicates
        offsets = stretch.offsets
        if offsets.stop > duplicates.known_until:
            self._recorded_from = await duplicates.learn(offsets.start, offsets.stop)
        if removed_since := duplicates.absent.removed.overlapping(offsets):
            log_end = max(stretch.log_end, duplicates.absent.log_end)
            stretch = stretch._replace(removed=stretch.removed | removed_since, log_end=log_end)
        if unknown := list(self._without_records(stretch)):
            self._on_gap(range(unknown[0], unknown[-1] + 1))
        unwanted = sorted({*self._duplicates_in(stretch), *unknown})
        left_out = united((offset, offset + 1) for offset in unwanted)
        return stretch._replace(removed=stretch.removed | left_out)

    def _duplicates_in(self, stretch: Stretch) -> Iterator[int]:
        for _, base, _, data in stretch.batches:
            header = read_header(data)
            if header.flags & DEDUP:
                start = max(base, stretch.offsets.start)
                stop = min(base + header.count, stretch.offsets.stop)
                yield from self._duplicates.among(header, start, stop)

    def _without_records(self, stretch: Stretch) -> Iterator[int]:
        for _, base, _, data in stretch.batches:
            # The state machine keeps only counts for these offsets, and no record of single messages.
            folded = self._duplicates.folded.within(base, base + read_header(data).count)
            if not folded and base >= self._recorded_from:
                continue
            for offset, dedup_hash in enumerate(Batch(data).dedup_hashes, base):
                is_read = offset in stretch.offsets and offset not in stretch.removed
                lacks_record = offset in folded or offset < self._recorded_from
                if is_read and lacks_record and dedup_hash != NO_DEDUP:
                    yield offset
