"""Tells a reader which messages of a batch are duplicates, and for which messages that is no longer known.

A duplicate is a stored message that deduplication has kept from every subscription. A reader marks it or
leaves it out. The partition records these offsets as `repeated`, and the operation `unsettled` reports them
in pages, which `duplicate_records.py` collects. A record can be missing in two ways. A message is folded if
the partition has dropped its record to save memory. A discard is unexplained if its reason was not recorded.

Rules:

1. A message whose record may be gone counts as not retained, even if its batch was fetched. Otherwise a
   duplicate could pass for a new message. This applies to folded messages, and to those that retention
   removes while the reader fetches the records.
2. A message that was discarded for an unknown reason counts as a duplicate only if neither its queue nor
   its batch has a delay or an expiry. Otherwise it may have expired or been cancelled, and a reader that
   skips duplicates would lose it.
3. The record of a message that retention by key (`keep_last`) or `delete_key` has removed can go without
   notice. That may happen after its batch was fetched, so the removed offsets are listed again after the records.
"""

from functools import partial
from typing import Final

from raftq.base.batch import DUE, EXPIRE, Header
from raftq.base.ids import PartitionNumber
from raftq.base.wire.reading import LATEST
from raftq.client.reading.absent import NOTHING_ABSENT
from raftq.client.reading.duplicate_records import DuplicateRecords, ListedOffsets, UnexplainedDiscards
from raftq.client.reading.requests import QueueReads

_DISCARDING_OPTIONS: Final = ("message_ttl_us", "delay_us")
"""With one of these queue options, any message can expire or be cancelled."""


class ReaderDuplicates:
    """The records for the part of one partition that a reader has reached."""

    def __init__(self, reads: QueueReads, partition: PartitionNumber) -> None:
        self.known_until = 0
        """A batch with dedup ids that ends after this offset needs a call of `learn` first."""
        self.folded = ListedOffsets()
        """The offsets of the folded messages. The reader reports them as a gap (rule 1)."""
        self.absent = NOTHING_ABSENT
        """The offsets that were removed by key when the records were collected (rule 3)."""
        self._records = DuplicateRecords()
        self._reads = reads
        self._partition = partition

    async def learn(self, start: int, stop: int) -> int:
        """Replace the records by those from `start` to at least `stop`.

        Returns the first retained offset. The caller must yield no message below it (rule 1).
        """
        may_discard_others = any(map(self._reads.info.config.get, _DISCARDING_OPTIONS))
        # This chooses which unexplained discards count as duplicates (rule 2).
        unexplained = UnexplainedDiscards.NONE if may_discard_others else UnexplainedDiscards.ALL
        records = DuplicateRecords(start, stop, unexplained=unexplained, lists_folded=True)
        await records.fetch(partial(self._reads.unsettled, self._partition))
        # This request must follow the pages. It then covers whatever retention has removed meanwhile,
        # and fails if the pages came from a new queue of the same name.
        bounds = await self._reads.raw_read(self._partition, LATEST)
        absent = NOTHING_ABSENT
        if bounds.removed is not None:  # See rule 3.
            recorded = range(start, max(stop, records.folded.end))
            absent = await self._reads.removed(self._partition, recorded)
            # Offsets that retention has taken during that request are no longer listed as removed.
            bounds = await self._reads.raw_read(self._partition, LATEST)
        # Nothing is assigned before the last await, so a failed or cancelled call changes nothing.
        self._records = records
        self.folded = records.folded
        self.absent = absent
        self.known_until = records.known_until
        return bounds.first_offset

    def among(self, header: Header, start: int, stop: int) -> set[int]:
        """Return the duplicates from `start` to just before `stop`, in the batch with this header."""
        records = self._records
        duplicates = records.repeated.within(start, stop)
        if records.unexplained.ranges:
            has_timers = header.flags & (DUE | EXPIRE) or header.delay or header.ttl
            if not has_timers:  # See rule 2.
                duplicates |= records.unexplained.within(start, stop)
        return duplicates
