"""Collects what the source of a copy knows of its messages beyond their batches.

A copy publishes old messages again. So it needs the queue options that each had at its publish: delay, time to live,
dedup window and size limit (`OptionHistory`). It must not deliver the messages that the source has discarded as
duplicates (`DuplicateFinder`), and it cancels the copies of those that were cancelled there (`Cancellations`).

The operations `unsettled` and `undelivered` tell which messages a partition has yet to deliver, or never will.
`PagedRanges` collects the offset ranges from their paged responses.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Self

from raftq.base.batch import ALWAYS_REPEATED, DEDUP, DUE, EXPIRE, KEEPS_AGE, NO_DEDUP, Batch, absolute_time, read_header
from raftq.base.limits import DEFAULT_MESSAGE_BYTES, LOG_TIME_SLEW
from raftq.base.wire import operations as ops
from raftq.client.partitions import PartitionClient, StoredBatch
from raftq.client.reading.absent_offsets import NO_OFFSETS, OffsetSet
from raftq.client.reading.duplicate_records import DuplicateRecords, UnexplainedDiscards
from raftq.client.transport.router_cache import QueueInfo


class PublishOptions(NamedTuple):
    """The options that affect a publish. The fields are named as in a stored configuration; 0 means none."""

    delay_us: int = 0
    message_ttl_us: int = 0
    dedup_window_us: int = 0
    max_message_bytes: int = DEFAULT_MESSAGE_BYTES

    @classmethod
    def of(cls, config: Mapping[str, Any]) -> Self:
        return cls(**{name: config[name] for name in cls._fields if name in config})

    def admitting(self, *others: "PublishOptions") -> Self:
        """These options, relaxed so that messages published under `others` are copied unharmed."""
        every: list[PublishOptions] = [self, *others]
        lifetimes = [each.message_ttl_us for each in every]
        return self._replace(
            message_ttl_us=max(lifetimes) if all(lifetimes) else 0,
            dedup_window_us=self.dedup_window_us or max((each.dedup_window_us for each in others), default=0),
            max_message_bytes=max(each.max_message_bytes for each in every),
        )

    def due(self, batch: Batch, appended: int, part: slice) -> list[int] | None:
        """When each message becomes ready, with 0 for at once. None if all are 0."""
        delay = batch.header.delay or self.delay_us
        if not (delay or batch.header.flags & DUE):
            return None
        return [absolute_time(each or delay, appended) for each in batch.due[part]]

    def expiry(self, batch: Batch, appended: int, part: slice) -> list[int] | None:
        """When each message expires, with 0 for never. None if all are 0."""
        own = 0 if batch.header.ttl == KEEPS_AGE else batch.header.ttl
        ttl = min(filter(None, (own, self.message_ttl_us)), default=0)
        if not (ttl or batch.header.flags & EXPIRE):
            return None
        return [
            min((absolute_time(value, appended) for value in (each, ttl) if value), default=0)
            for each in batch.expire[part]
        ]


class OptionHistory(NamedTuple):
    """The options of one partition by offset."""

    current: PublishOptions
    earlier: Sequence[tuple[int, PublishOptions | None]] = ()
    """Oldest first, each with the offset where it ends. None is unknown."""
    lead: Sequence[int] = (0, 0)
    """A log time that was ahead of the wall clock, and what the wall clock showed then."""

    @classmethod
    def read(cls, page: ops.Unsettled) -> Self:
        """Build the history from a response to `unsettled`."""
        return cls(
            PublishOptions(*page["options"]),
            [(stop, PublishOptions(*each) if each else None) for stop, each in page["earlier_options"]],
            page["lead"],
        )

    def wall_time(self, log_time: int) -> int:
        """Convert a log time to wall-clock time.

        Delays and lifetimes count from a log time, which can run ahead and means nothing to another cluster.
        """
        ahead, wall = self.lead
        elapsed = log_time - ahead
        return min(log_time, wall + elapsed + max(elapsed, 0) // (LOG_TIME_SLEW - 1))

    def known_at(self, offset: int) -> PublishOptions | None:
        return next((each for stop, each in self.earlier if offset < stop), self.current)

    def at(self, offset: int) -> PublishOptions:
        """Return the options of the message at `offset`. The current options stand in for unknown ones."""
        return self.known_at(offset) or self.current

    def since(self, offset: int) -> list[PublishOptions]:
        """Return all options that apply to some message from `offset` on."""
        earlier = [each or self.current for stop, each in self.earlier if offset < stop]
        return [*earlier, self.current]

    def assuming(self, options: PublishOptions, *, below: int | None = None) -> Self:
        """Return a history with `options` for the unknown offsets, or for those of them `below` an offset."""
        periods: list[tuple[int, PublishOptions | None]] = []
        for stop, each in self.earlier:
            if each is None:
                periods.append((stop if below is None else min(stop, below), options))
            periods.append((stop, each))
        return self._replace(earlier=periods)


class _BatchIds(NamedTuple):
    """The dedup ids of one batch, for the messages that have one."""

    log_time: int
    by_offset: dict[int, bytes]


class DuplicateFinder:
    """Finds the duplicates of one partition. Guesses depend on earlier messages, so it must be read in order.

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


class PagedRanges:
    """Fetches the `ranges` from `start` to `stop`, or without a `stop` to the `end` of the first page.

    `listed` takes the list from a page. Its ranges ascend and may overlap. A page has only the first
    ones, so the next request starts where they end, and an empty list means that there are no more.
    """

    def __init__(
        self, listed: Callable[[Any], Sequence[Sequence[int]]], start: int = 0, stop: int | None = None
    ) -> None:
        self.ranges: list[range] = []
        self.pages: list[Any] = []
        self._listed = listed
        self._start, self._stop = start, stop

    async def fetch(self, client: PartitionClient, request: ops.Call[Any]) -> Self:
        """Request the pages from a cluster. Each request gets its own `start`."""
        while self._stop is None or self._start < self._stop:
            self._add(await client.call(ops.Call(request, start=self._start)))
        return self

    def _add(self, page: Any) -> None:
        stop = self._stop = page["end"] if self._stop is None else self._stop
        listed = self._listed(page)
        self.pages.append(page)
        self.ranges += [range(low, min(high, stop)) for low, high in listed if low < min(high, stop)]
        self._start = max((high for _, high in listed), default=stop)


async def has_delayed(client: PartitionClient, queue: str) -> bool:
    """Whether the queue has scheduled messages, which could be cancelled."""
    return any(each.delayed for each in (await client.describe_queue(queue)).subscriptions.values())


class Cancellations:
    """The cancellations of one partition. `pending` has the source offsets not yet cancelled on the target.

    Where a log has no record of its old cancellations, it lists its expired messages as cancelled too. That list
    can be long, and is used only where `may_be_scheduled` is set.
    """

    def __init__(self, source: PartitionClient, queue: str, partition: int) -> None:
        self.pending: set[int] = set()
        self.may_be_ready = False
        """Whether the source may have cancelled messages that were ready, which `cancel` does only with ready=True."""
        self._source = source
        self._request = ops.UNSETTLED(start=0, name=queue, partition=partition)
        self._known: set[range] = set()

    def note(self, page: ops.Unsettled) -> None:
        """Learn from any response to `unsettled` whether ready messages may have been cancelled."""
        self.may_be_ready |= "withdrawn" in page

    async def find(self, start: int, stop: int, *, may_be_scheduled: bool = True) -> None:
        """Add the cancelled ones among these offsets to `pending`."""
        self.pending.update(*await self._fetch(start, stop, may_be_scheduled=may_be_scheduled))

    async def find_new(self, stop: int, *, may_be_scheduled: bool = True) -> None:
        """Add those below `stop` that the previous call did not see."""
        current = await self._fetch(0, stop, may_be_scheduled=may_be_scheduled)
        changed = sorted((each.start, each.stop) for each in self._known - current)
        for each in current - self._known:
            at = each.start
            for low, high in changed:
                self.pending.update(range(at, min(low, each.stop)))
                at = max(at, high)
            self.pending.update(range(at, each.stop))
        self._known = current

    async def _fetch(self, start: int, stop: int, *, may_be_scheduled: bool) -> set[range]:
        def cancelled(page: ops.Unsettled) -> list[ops.OffsetRange]:
            self.note(page)
            return page["cancelled"] if may_be_scheduled else page.get("withdrawn", [])

        pages = PagedRanges(cancelled, start, stop)
        return set((await pages.fetch(self._source, self._request)).ranges)
