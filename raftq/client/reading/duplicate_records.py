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
"""

from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto

from raftq.base.wire import operations as ops
from raftq.client.reading.absent import OffsetSet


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
        """The messages that some subscription needs. `fetch_needed` or `read_needed` fills this."""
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

    def read_needed(self, page_at: Callable[[int], ops.Unsettled], stop: int) -> None:
        """After `read`, do what `fetch_needed` does."""
        if not self.has_folded:
            return
        position = self._start
        while position < stop:
            position = self.needed.add_page(page_at(position)["ranges"], stop)

    def duplicates_within(self, start: int, stop: int) -> set[int]:
        """Return the offsets from `start` to just before `stop` that count as duplicates."""
        return self.repeated.within(start, stop) | self.unexplained.within(start, stop)
