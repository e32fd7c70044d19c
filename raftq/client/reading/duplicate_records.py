"""Collects a partition's records of duplicates, for readers, cross-cluster mirrors and Spark replays.

A duplicate is a message whose dedup id was used within the queue's `dedup_window`. It is stored and has
an offset, but no subscription delivers it. Its batch does not show that. Only the partition's state does,
and the operation `unsettled` reports it in pages.

The records are complete from the offset `recorded_from` on. Below it, they may be missing for two reasons:

- The messages were published below feature level 3, when the reason for a discard could be lost. Such a
  discard is *unexplained*.
- The messages are *folded*: they are finished, but an older one keeps them from being truncated, so the
  partition has replaced their records by totals. Messages that are still needed may lie between them.

    offset       0             1         2       3         4         5
    state        dead letter   folded    ready   folded    settled   repeated
    duplicate?   no            unknown   no      unknown   no        yes
                                                           ^ recorded_from

Rules:

1. A page has only the first ranges of each list. The records are therefore known only as far as the
   shortest list reaches, and the next page starts there. Starting later would miss duplicates.
2. A message that a subscription still needs is no duplicate. A caller that guesses where records are
   missing must fetch the needed offsets of a folded partition, or a wrong guess would lose a live message.

`ReaderDuplicates` applies the records for a reader, which marks a duplicate or leaves it out.

Rules for readers:

1. A message whose record may be gone counts as not retained, even if its batch was fetched. Otherwise a
   duplicate could pass for a new message. This applies to folded messages, and to those that retention
   removes while the reader fetches the records.
2. A message that was discarded for an unknown reason counts as a duplicate only if neither its queue nor
   its batch has a delay or an expiry. Otherwise it may have expired or been cancelled, and a reader that
   skips duplicates would lose it.
3. The record of a message that retention by key (`keep_last`) or `delete_key` has removed can go without
   notice. That may happen after its batch was fetched, so the removed offsets are listed again after the records.
"""

from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Final

from raftq.base.batch import DUE, EXPIRE, Header
from raftq.base.ids import PartitionNumber
from raftq.base.wire import operations as ops
from raftq.base.wire.read_requests import LATEST
from raftq.client.reading.absent_offsets import NOTHING_ABSENT, OffsetSet
from raftq.client.reading.queue_reads import QueueReads

_DISCARDING_OPTIONS: Final = ("message_ttl_us", "delay_us")
"""With one of these queue options, any message can expire or be cancelled."""


class ListedOffsets(OffsetSet):
    """The offsets in one list of ranges, collected over several pages. These ranges may touch."""

    ranges: list[tuple[int, int]]

    def __init__(self) -> None:
        super().__init__([])

    @property
    def end(self) -> int:
        _, stop = self.ranges[-1] if self.ranges else (0, 0)
        return stop

    def add_page(self, listed: Sequence[Sequence[int]], end: int) -> int:
        """Add a page's ranges as far as `end`, and return the offset up to which the list is now known.

        The ranges ascend, but may overlap each other and those of earlier pages. A page does not say
        whether the node has cut the list short, so only an empty list proves that no range follows.
        """
        for start, stop in listed:
            new_start = max(start, self.end)
            new_stop = min(stop, end)
            if new_start < new_stop:
                self.ranges.append((new_start, new_stop))
        listed_until = max((stop for _, stop in listed), default=end)
        return min(listed_until, end)

    def within(self, start: int, stop: int) -> set[int]:
        """Return the listed offsets from `start` to just before `stop`."""
        offsets: set[int] = set()
        if self.ranges:  # Most lists are empty, and a reader calls this for each batch.
            for part in self.covered(start, stop):
                offsets.update(range(*part))
        return offsets


class UnexplainedDiscards(Enum):
    """Which unexplained discards a caller takes for duplicates."""

    NONE = auto()
    ALL = auto()


class DuplicateRecords:
    """The records of the offsets from `start` to `stop`, which defaults to the partition's end.

    `fetch` takes the pages from a cluster, and `read` from a local state machine. Both get a function
    that returns the page from a given offset on. Each list that is collected can cost further pages, so
    the caller says whether it wants the `unexplained` and the `folded` offsets.
    """

    def __init__(
        self,
        start: int = 0,
        stop: int | None = None,
        *,
        unexplained: UnexplainedDiscards = UnexplainedDiscards.NONE,
        lists_folded: bool = False,
    ) -> None:
        self.repeated = ListedOffsets()
        """The recorded duplicates."""
        self.unexplained = ListedOffsets()
        self.folded = ListedOffsets()
        self.needed = ListedOffsets()
        """The messages that some subscription needs. `fetch_needed` fills this."""
        self.pages: list[ops.Unsettled] = []
        """The pages of `fetch` or `read`."""
        self.known_until = start
        """The offset up to which the pages have been collected. The last page may take it past `stop`."""
        self.recorded_from = 0
        """The offset from which the records are complete."""
        self._start = start
        self._stop = stop
        self._wanted_unexplained = unexplained
        self._lists_folded = lists_folded

    async def fetch(self, page_at: Callable[[int], Awaitable[ops.Unsettled]]) -> None:
        while self._has_more():
            self._add_page(await page_at(self.known_until))

    def read(self, page_at: Callable[[int], ops.Unsettled]) -> None:
        while self._has_more():
            self._add_page(page_at(self.known_until))

    def _has_more(self) -> bool:
        return self._stop is None or self.known_until < self._stop

    def _add_page(self, page: ops.Unsettled) -> None:
        if self._stop is None:
            self._stop = page["end"]
        # An empty list must end the paging even if the page ends before `stop`.
        end = max(page["end"], self._stop)
        recorded_from = page["recorded_from"]
        wants_unexplained = self._wanted_unexplained is UnexplainedDiscards.ALL

        list_ends = [self.repeated.add_page(page["repeated"], end)]
        if wants_unexplained and self.known_until < recorded_from:
            list_ends.append(self.unexplained.add_page(page["discarded"], recorded_from))
        if self._lists_folded:
            list_ends.append(self.folded.add_page(page.get("folded", ()), end))
        self.known_until = min(list_ends)  # See rule 1.
        # The partition may fold more records between two pages, so the highest bound counts.
        self.recorded_from = max(self.recorded_from, recorded_from)
        self.pages.append(page)

    @property
    def has_folded(self) -> bool:
        """Whether folding may have dropped the record of a duplicate among these offsets."""
        return any("folded" in page for page in self.pages)

    async def fetch_needed(self, page_at: Callable[[int], Awaitable[ops.Unsettled]], stop: int) -> None:
        """After `fetch`, collect the needed offsets below `stop` if the partition has folded (rule 2)."""
        if not self.has_folded:
            return
        position = self._start
        while position < stop:
            page = await page_at(position)
            position = self.needed.add_page(page["ranges"], stop)

    def duplicates_within(self, start: int, stop: int) -> set[int]:
        """Return the offsets from `start` to just before `stop` that count as duplicates."""
        return self.repeated.within(start, stop) | self.unexplained.within(start, stop)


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
