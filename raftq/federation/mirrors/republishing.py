"""Copies one partition to another cluster by publishing its messages again, exactly once and in order.

The copy is written by a named producer whose sequence numbers are the source's offsets. So the
target stores the position together with the messages, and opening the producer both fences an
earlier copier and says where to continue. Bodies are copied as stored, without decryption.

Messages that the source has removed by key are left out, even if they are still stored. Otherwise a deleted
key could get an old value on the target. The batch after them declares the gap in its sequence numbers, so
the copy does not wait there. At any other gap, it flushes and reopens the producer.

Batches that the source has split into single messages are reassembled first (`rejoined`). `Continuity` checks that the
source still has the last message that was copied from it.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, NamedTuple, Self

from xxhash import xxh3_64_intdigest

from raftq.base.batch import (
    ALWAYS_REPEATED,
    DEDUP,
    DUE,
    HEADERS,
    KEEPS_AGE,
    KEYS,
    Batch,
    EncodedHeaders,
    encode,
    encode_headers,
    read_header,
)
from raftq.base.limits import DELAY_US_MAX, MIB, SECOND
from raftq.base.placement.partitioner import partition_for
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.client.partitions import Columns, PartitionWriter, StoredBatch, Stretch
from raftq.client.producing.outgoing import full_at
from raftq.client.reading.absent_offsets import NO_OFFSETS, AbsentOffsets
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import Busy, InvalidArgument, OffsetOutOfRange, QueueNotFound
from raftq.federation.member_client import ClusterClient
from raftq.federation.mirrors.source_records import Cancellations, DuplicateFinder, OptionHistory, PublishOptions

_JOINED_BYTES_MAX: Final = MIB
"""It keeps a joined batch within the limits of the format, on both bytes and messages."""

_PARKED_US_MIN: Final = DELAY_US_MAX // 2
"""A copy that waits to be cancelled is due later than this, even if it has waited for years."""

NEAR_LIMIT_US: Final = 24 * 3_600 * SECOND
"""A due time this near the longest delay may be beyond it by the target's clock."""

Side = tuple[ClusterClient, QueueInfo]

LONG_AGO: Final = DELAY_US_MAX + 1
"""The earliest value of a due column that is a time and not a delay."""


def rejoined(batches: Iterable[StoredBatch], history: OptionHistory) -> Iterator[StoredBatch]:
    """Yield the batches, with one in place of each run of adjacent single messages that were sent together.

    A source splits a batch to free the space of its finished messages.

    Sent one by one, each would have its own header and hardly be compressed. The target would count that growth
    against its `retain_bytes`, and expire messages that the source retains.
    """
    run: list[StoredBatch] = []
    run_origin = None
    run_bytes = 0
    for stored in batches:
        origin = _origin(stored, history)
        run_bytes += len(stored.data)
        is_alike = origin is not None and origin == run_origin
        is_adjacent = is_alike and stored.base_offset == run[-1].base_offset + 1
        if run and (not is_adjacent or run_bytes > _JOINED_BYTES_MAX):
            yield _joined(run)
            run = []
            run_bytes = len(stored.data)
        run.append(stored)
        run_origin = origin
    if run:
        yield _joined(run)


def _origin(stored: StoredBatch, history: OptionHistory) -> tuple[object, ...] | None:
    """Return what the single messages of one split batch have in common; None if no split can have made this one."""
    header = read_header(stored.data)
    if header.count > 1 or header.codec:
        return None
    options = history.at(stored.base_offset)
    return stored.log_time, header.producer, header.flags, header.delay, header.ttl, options


def _joined(run: list[StoredBatch]) -> StoredBatch:
    if len(run) == 1:
        return run[0]
    singles = [Batch(bytes(stored.data)) for stored in run]
    header = singles[0].header
    headers = EncodedHeaders(encode_headers(each.headers()[0]) for each in singles)
    data = encode(
        [each.bodies()[0] for each in singles],
        queue=header.queue,
        partition=header.partition,
        keys=[each.keys()[0] for each in singles] if header.flags & KEYS else None,
        headers=headers if header.flags & HEADERS else None,
        times=[each.times[0] for each in singles],
        delay_us=header.delay,
        ttl_us=header.ttl,
        due=[each.due[0] for each in singles],
        expire=[each.expire[0] for each in singles],
        priorities=[each.priorities[0] for each in singles],
        dedup_hashes=[each.dedup_hashes[0] for each in singles] if header.flags & DEDUP else None,
    )
    return run[0]._replace(data=data)


class CopiedMessage(NamedTuple):
    """A message's offset on the source, and what it shares with its copy."""

    offset: int
    time: int
    body_hash: int

    @classmethod
    def of(cls, batch: Batch, index: int, offset: int) -> Self:
        [body] = batch.bodies(index, index + 1)
        return cls(offset, batch.times[index], xxh3_64_intdigest(body))


async def _stored_at(client: ClusterClient, queue: QueueInfo, partition: int, offset: int) -> tuple[Batch, int] | None:
    """Return the batch that has this offset, and the message's index in it; None if it was removed."""
    with suppress(OffsetOutOfRange):
        async with aclosing(client.stretches(queue, partition, range(offset, offset + 1))) as stretches:
            async for stretch in stretches:
                for stored in () if offset in stretch.removed else stretch.batches:
                    batch = Batch(bytes(stored.data))
                    index = offset - stored.base_offset
                    if 0 <= index < batch.count:
                        return batch, index
    return None


async def copy_at(
    target: ClusterClient, queue: QueueInfo, partition: int, offset: int, producer: int
) -> CopiedMessage | None:
    """Return the message at this offset of the target, if it is still stored and `producer` has copied it there."""
    found = await _stored_at(target, queue, partition, offset)
    if found is None:
        return None
    batch, index = found
    if batch.header.producer != producer:
        return None
    return CopiedMessage.of(batch, index, batch.header.sequence + index)


class Continuity:
    """Watches one partition of a source. `on_step_back` raises unless the copy is to go on regardless.

    If a source has lost copied messages, the copier's position is inside a jump. Below feature level 10, or after a
    restore of directories without `raftq cluster restored`, there is no jump. New messages then get the offsets of the
    lost ones, and the copier would pass over them without notice.

    A source goes back only while its nodes are stopped. So it is asked only after a connection to it has broken.
    A message that either side no longer stores proves nothing, and then only the source's end is compared.
    """

    def __init__(self, source: ClusterClient, queue: QueueInfo, partition: int) -> None:
        self.last: CopiedMessage | None = None
        self.on_step_back: Callable[[int], None] | None = None
        """Called with the partition. Without it, nothing is checked."""
        self._source = source
        self._queue = queue
        self._partition = partition
        self._confirmed_epoch: object = None

    @property
    def is_confirmed(self) -> bool:
        return self._source.epoch is self._confirmed_epoch

    async def confirm(self, position: int) -> None:
        """Check the source while nothing that was fetched from it waits to be copied."""
        epoch = self._source.epoch
        await self.check(position)
        self._confirmed_epoch = epoch

    async def check(self, position: int) -> None:
        """Check the source between a fetch and its copy.

        That fetch, or the next, may be from before a step back. So the check is repeated until `confirm`.
        """
        if self.on_step_back is None or not position or self.is_confirmed:
            return
        if await self._has_gone_back(position):
            name = self._queue.name
            if (await self._source.current_queue(name)).id != self._queue.id:
                raise QueueNotFound(f"queue {name!r} was replaced")
            self.on_step_back(self._partition)
            self.last = None

    async def _has_gone_back(self, position: int) -> bool:
        # Unlike a read, this waits until a new leader has applied its whole log.
        request = ops.UNSETTLED(name=self._queue.name, partition=self._partition, start=position)
        page = await self._source.call(request)
        if page["end"] < position:
            return True
        last = self.last
        jumps = await self._source.jumps(self._queue, self._partition)
        if last is None:
            return jumps.has_lost(position)
        if jumps.has_lost(position) and jumps.covers(last.offset):
            return True
        found = await _stored_at(self._source, self._queue, self._partition, last.offset)
        return found is not None and CopiedMessage.of(*found, last.offset) != last


class RepublishingCopy:
    """Copies one partition. `position` is the next source offset. After an error, make a new one."""

    def __init__(self, source: Side, target: Side, partition: int, name: str, on_copied: Callable[[int], None]) -> None:
        self._source, self._from = source
        self._target, self.target_queue = target
        self._name = name
        self._on_copied = on_copied
        self._writer: PartitionWriter
        self.partition = partition
        self.position = 0
        # By offset, the delay, time to live and dedup window that applied at the publish.
        self.history = OptionHistory(PublishOptions.of(self._from.config))
        self.on_gap: Callable[[range], Awaitable[None]] = self._refuse_gap
        """Called with offsets that the source no longer stores. They are skipped unless it raises."""
        self.on_skipped: Callable[[int], None] = lambda _position: None
        """Called once the target has stored a position that follows offsets which are not copied."""
        # Finds the messages that the source stores, but has discarded as duplicates.
        self.duplicates = DuplicateFinder(*source, partition)
        self.continuity = Continuity(*source, partition)
        # Its `pending` has the cancelled source offsets whose copies are not cancelled yet.
        self._cancellations = Cancellations(self._source, self._from.name, partition)
        self.superseding_end = 0
        """The messages that have superseded those that this copy left out are below this source offset."""
        self.has_deleted_keys = False
        """Whether the source has kept any calls of `delete_key` for its mirrors, when it was last asked."""
        self.copies_end = 0
        """The target's offset after the last copy, or 0 if that is unknown."""
        self._spooled: AsyncGenerator[Stretch] | None = None
        self._fetched_duplicates: deque[set[int]] = deque()
        """The duplicates of each `Stretch` (a range of offsets with its batches) that is not copied yet."""
        self._removed = NO_OFFSETS
        """The source's removed offsets from `position` on, as far as they have been read."""

    @property
    def producer(self) -> int:
        return self._writer.producer

    async def open(self, first: "RepublishingCopy | None" = None) -> Self:
        """Fence an earlier copier, unless `first`, the copy of partition 0, has been fenced itself."""
        deciding = None if first is None else first._writer  # noqa: SLF001
        self._writer = await self._target.writer(self.target_queue, self.partition, self._name, first=deciding)
        self.position = self._writer.first_sequence
        self.copies_end = self._writer.previous_offset + 1
        return self

    async def watch_source(self, on_step_back: Callable[[int], None], known: CopiedMessage | None = None) -> None:
        """Check, now and while copying, that the source has not lost what was copied.

        `known` is the last message that an earlier copier has written, in case the target has dropped its copy.
        """
        continuity = self.continuity
        continuity.on_step_back = on_step_back
        if self.position and continuity.last is None:
            continuity.last = await self._last_copy()
            if continuity.last is None and known and known.offset < self.position:
                continuity.last = known
        await continuity.confirm(self.position)

    async def _last_copy(self) -> CopiedMessage | None:
        offset = self._writer.previous_offset
        if offset < 0:  # The target has forgotten the producer, or has no copy yet.
            parts = (await self._target.extent(self.target_queue, self.partition)).parts
            if not parts:
                return None
            offset = parts[-1][-1]
        return await copy_at(self._target, self.target_queue, self.partition, offset, self.producer)

    async def start_at(self, offset: int) -> None:
        """Leave out the offsets below this one. Opening anew for that would fence a newer copier."""
        self.position = await self._writer.skip_to(offset)

    async def spool_rest(self) -> None:
        """Fetch all up to the source's current end. The next `copy` copies exactly that, whatever its `stop`."""
        self._spooled = await self._source.catch_up(
            self._from, self.partition, self.position, narrow=self._note_duplicates
        )

    async def copy(self, start: int, stop: int) -> None:
        """Copy these offsets, except those below `position`. Raises: OffsetOutOfRange for a gap."""
        if self.position < start < stop:
            await self.start_at(start)
        if max(start, self.position) >= stop:
            return
        stretches = self._spooled or self._source.stretches(
            self._from, self.partition, range(self.position, stop), narrow=self._note_duplicates
        )
        self._spooled = None
        async with aclosing(stretches):
            async for stretch in stretches:
                await self.continuity.check(self.position)
                await self._copy_stretch(stretch, self._fetched_duplicates.popleft())
                stop = stretch.offsets.stop
        await self._writer.flush()
        if self.position < stop:
            if (await self._source.bounds(self._from))[self.partition].stop < stop:
                raise Busy(f"queue {self._from.name!r} is changing its leader; try again")
            await self._skip_to(stop)
        await self._cancel_pending()

    async def _note_duplicates(self, stretch: Stretch) -> Stretch:
        """Find a fetched range's duplicates at once, because the source forgets those that it removes."""
        self._fetched_duplicates.append(
            await self.duplicates.among(stretch.batches, stretch.offsets, self.history, stretch.removed)
        )
        return stretch

    async def _copy_stretch(self, stretch: Stretch, duplicates: set[int]) -> None:
        batches = list(stretch.batches)
        offsets = stretch.untrimmed_offsets()
        unpassed = range(self.position, offsets.stop)
        self._removed = self._removed.overlapping(unpassed) | stretch.removed
        if stretch.removed:
            self.superseding_end = stretch.log_end
        if not batches:
            return
        if duplicates and not self.target_queue.config.get("dedup_window_us"):
            # The target cannot discard them itself.
            self._cancellations.pending |= duplicates
        has_delays = any(map(self._has_delays, batches))
        if has_delays or self._cancellations.may_be_ready:
            end = batches[-1].base_offset + read_header(batches[-1].data).count
            await self._cancellations.find(self.position, min(end, offsets.stop), may_be_scheduled=has_delays)
        if self._from.config.get("retain") == "log":
            batches = list(rejoined(batches, self.history))  # Rebuilds batches that were split.
        for stored in batches:
            batch = Batch(bytes(stored.data))
            batch_end = stored.base_offset + batch.count
            uncopied = range(max(stored.base_offset, offsets.start), min(batch_end, offsets.stop))
            for part in stretch.removed.around(uncopied):
                if part.start > self.position and not self._may_declare_gap(part.start):
                    await self._skip_to(part.start)
                await self._write(stored, batch, part, duplicates)

    def _may_declare_gap(self, stop: int) -> bool:
        """Whether the next batch may skip the offsets from `position` up to `stop`.

        They must all have been removed by key, because `on_gap` has to hear of a loss before the target
        passes it.
        """
        return self._removed.first_from(self.position) >= stop

    async def _skip_to(self, offset: int) -> None:
        # `on_gap` must not see a copy whose earlier batches may still fail.
        await self._writer.flush()
        passed = range(self.position, offset)
        # The offsets that a standby's promotion has left out are no gap.
        skipped = await self._source.skipped(self._from, self.partition)
        for gap in AbsentOffsets(skipped, self._removed).around(passed):
            await self.on_gap(gap)
        self.position = await self._writer.skip_to(offset)
        self.on_skipped(self.position)

    def _has_delays(self, stored: StoredBatch) -> bool:
        header, options = read_header(stored.data), self.history.at(stored.base_offset)
        return bool(header.delay or header.flags & DUE or options.delay_us)

    def note_source_state(self, page: ops.Unsettled) -> None:
        """Take note of the source's response to `unsettled`. Call it before copying up to its end."""
        self._cancellations.note(page)
        self.has_deleted_keys = "has_deleted_keys" in page

    async def copy_cancellations(self, *, may_be_scheduled: bool) -> None:
        """Cancel the copies of messages that the source has cancelled since.

        `may_be_scheduled` says whether the target has any delayed messages.
        """
        if may_be_scheduled or self._cancellations.may_be_ready:
            await self._cancellations.find_new(self.position, may_be_scheduled=may_be_scheduled)
            await self._cancel_pending()

    async def _cancel_pending(self) -> None:
        if pending := self._cancellations.pending:
            offsets = await self.locate(sorted(pending))
            copies = [(self.partition, offset) for offset in offsets]
            cancelled = await self._target.cancel(self.target_queue.name, copies)
            # Cancelling ready copies also takes the permission to receive, so it is done only when needed.
            if cancelled < len(copies) and self._cancellations.may_be_ready:
                await self._target.cancel(self.target_queue.name, copies, ready=True)
            pending.clear()

    async def finish_cancellations(self, subscriptions: Iterable[str]) -> None:
        """Cancel the copies that an earlier copier has parked (`_schedule`) in these subscriptions of the target.

        It may have stopped before it cancelled them, and the source may have forgotten them since. They would
        then block their keys for ten years. Call it after `open`, which has fenced that copier.
        """
        for subscription in subscriptions:
            start: int | None = 0
            while start is not None:
                request = ops.MESSAGE_STATES(
                    name=self.target_queue.name, subscription=subscription, partition=self.partition, start=start
                )
                page = await self._target.call(request)
                distant = self._target.wall_us() + _PARKED_US_MIN
                for low, high, state, _, until in page["ranges"]:
                    if state == "delayed" and until > distant:
                        await self._cancel_parked(range(low, high))
                start = page["stop"] if page["more"] else None

    async def _cancel_parked(self, offsets: range) -> None:
        """Cancel the parked copies among these offsets of the target. No other copy has the longest delay."""
        async with aclosing(self._target.raw_batches(self.target_queue, self.partition, offsets)) as responses:
            async for response in responses:
                parked = [
                    (self.partition, offset)
                    for stored in response
                    if read_header(stored.data).producer == self.producer
                    for offset, due in enumerate(Batch(bytes(stored.data)).due, stored.base_offset)
                    if due == DELAY_US_MAX and offset in offsets
                ]
                if parked:
                    await self._target.cancel(self.target_queue.name, parked)

    async def locate(self, offsets: list[int]) -> list[int]:
        """Where the target retains copies of these ascending source offsets, in no order.

        It is a binary search, because skipped messages and other producers shift the offsets.
        """
        found: list[int] = []
        extent = await self._target.extent(self.target_queue, self.partition)
        searches = [(offsets, part) for part in extent.parts]
        while searches:
            wanted, span = searches.pop()
            if not (wanted and span):
                continue
            middle = span[len(span) // 2]
            if copies := await self._first_copies(range(middle, span.stop)):
                for base, source in copies:
                    low, high = bisect_left(wanted, source.start), bisect_left(wanted, source.stop)
                    found += [base + each - source.start for each in wanted[low:high]]
                searches.append((wanted[high:], range(base + len(source), span.stop)))
                wanted = wanted[: bisect_left(wanted, copies[0][1].start)]
            searches.append((wanted, range(span.start, middle)))
        return found

    async def end_of_copies_below(self, stop: int) -> int | None:
        """The target's offset after its copies of the source offsets below `stop`; None if it cannot be read there."""
        if stop >= self.position and self.copies_end:
            return self.copies_end
        end = None
        next_copy = None
        spans = list((await self._target.extent(self.target_queue, self.partition)).parts)
        while spans:
            span = spans.pop()
            if not span:
                continue
            middle = span[len(span) // 2]
            copies = await self._first_copies(range(middle, span.stop))
            for base, source in copies:
                if source.start < stop:
                    end = base + min(len(source), stop - source.start)
                elif source.start == stop:
                    next_copy = base
            if not copies or copies[0][1].start >= stop:
                spans.append(range(span.start, middle))
                continue
            base, source = copies[-1]
            spans = [range(base + len(source), span.stop)] if source.stop < stop else []
        return end or next_copy

    async def _first_copies(self, span: range) -> Sequence[tuple[int, range]]:
        """The first few copied batches in `span`, each as its offset and its source offsets."""
        async with aclosing(self._target.raw_batches(self.target_queue, self.partition, span)) as responses:
            async for response in responses:
                if copies := [
                    (stored.base_offset, range(header.sequence, header.sequence + header.count))
                    for stored in response
                    if (header := read_header(stored.data)).producer == self.producer
                ]:
                    return copies
        return []

    async def _refuse_gap(self, gap: range) -> None:
        raise OffsetOutOfRange(
            f"offsets {gap.start} to {gap[-1]} of queue {self._from.name!r}, partition "
            f"{self.partition} were removed before they were copied"
        )

    async def _write(self, stored: StoredBatch, batch: Batch, offsets: range, duplicates: set[int]) -> None:
        """Copy the batch's messages at `offsets`, and declare any gap between `position` and them."""
        config = self.target_queue.config
        options = self.history.at(stored.base_offset)
        appended = self.history.wall_time(stored.log_time)
        start = max(self.position, offsets.start) - stored.base_offset
        end = offsets.stop - stored.base_offset
        step = full_at(config, len(self.target_queue.groups)).messages  # The most in one batch.
        for first in range(start, end, step):
            last = min(first + step, end)
            await self._writer.ready(is_sparse=bool(self._removed))
            gap = stored.base_offset + first - self.position
            self.position += gap
            columns = copied_columns(batch, appended, options, slice(first, last))
            self._check_keys(columns.keys or ())
            is_sqs = config.get("semantics") == self._from.config.get("semantics") == "sqs"
            if is_sqs and options.message_ttl_us:
                columns = _with_age(columns, batch, appended, slice(first, last))
            if duplicates and batch.header.flags & DEDUP and config.get("dedup_window_us"):
                columns = _mark_duplicates(columns, self.position, duplicates)
            copied = range(self.position, self.position + last - first)
            on_ack = partial(self._note_copied, copied, follows_gap=bool(gap))
            self._writer.write(self._schedule(columns), on_ack, on_stored=self._note_stored, gap=gap)
            self.position = copied.stop
            self.continuity.last = CopiedMessage.of(batch, last - 1, copied[-1])

    def _check_keys(self, keys: Sequence[bytes | None]) -> None:
        """Keep each key of an ordered target in one partition. An unordered source may have gained partitions."""
        if self.target_queue.config.get("ordering") != "key" or "ordering" in self._from.config:
            return
        count = len(self.target_queue.groups)
        if any(partition_for(key, count, self.partition) != self.partition for key in keys):
            raise InvalidArgument(
                f"partition {self.partition} of queue {self._from.name!r} has a key of another partition, as after "
                f"it has gained partitions, so the ordered target {self.target_queue.name!r} would have that key in "
                "two partitions; use a target without ordering, or `raftq replay`, which routes by key"
            )

    def _note_stored(self, offsets: range) -> None:
        self.copies_end = max(self.copies_end, offsets.stop)

    def _note_copied(self, offsets: range, *, follows_gap: bool) -> None:
        if follows_gap:
            self.on_skipped(offsets.start)
        self._on_copied(len(offsets))

    def _schedule(self, columns: Columns) -> Columns:
        """Keep the target's delay off the copies, and park those that are to be cancelled."""
        if columns.due:
            columns = columns._replace(due=_within_limit(columns.due, self._target.wall_us()))
        cancelled = self._cancellations.pending
        usual = LONG_AGO if self.target_queue.config.get("delay_us") else 0
        if not (cancelled or usual):
            return columns
        dues = enumerate(columns.due or [0] * len(columns.bodies), self.position)
        return columns._replace(due=[DELAY_US_MAX if at in cancelled else due or usual for at, due in dues])


def copied_columns(batch: Batch, appended: int, options: PublishOptions, part: slice) -> Columns:
    """Some messages of a batch, without their dedup ids.

    Delays and lifetimes become absolute times, so copying does not extend them.
    """
    flags, start, stop = batch.header.flags, part.start, part.stop
    due, expiry = options.due(batch, appended, part), options.expiry(batch, appended, part)
    return Columns(
        batch.bodies(start, stop),
        batch.keys(start, stop) if flags & KEYS else None,
        EncodedHeaders(map(encode_headers, batch.headers(start, stop))) if flags & HEADERS else None,
        list(batch.times[part]),
        list(batch.priorities[part]),
        None,
        due,
        expiry,
    )


def _within_limit(dues: Sequence[int], now: int) -> list[int]:
    """Turn the due times near the limit into delays, which the target accepts whatever its clock says.

    It would refuse a time beyond its own limit, and so stop the mirror. The longest delay itself marks a parked copy.
    """
    distant = now + DELAY_US_MAX - NEAR_LIMIT_US
    return [min(due - now, DELAY_US_MAX - 1) if due > distant else due for due in dues]


def _with_age(columns: Columns, batch: Batch, appended: int, part: slice) -> Columns:
    """Store each message's age instead of its expiry, so that an SQS queue's new retention period applies."""
    earliest = LONG_AGO if batch.header.ttl == KEEPS_AGE else appended
    dues = columns.due or [0] * len(columns.bodies)
    return columns._replace(
        ttl_us=KEEPS_AGE,
        due=[max(due or appended, earliest) for due in dues],
        expire=PublishOptions().expiry(batch, appended, part),
    )


def _mark_duplicates(columns: Columns, first: int, offsets: set[int]) -> Columns:
    """Mark the messages at `offsets` as duplicates: they still take up an offset, but the target discards them."""
    marked = [ALWAYS_REPEATED if at in offsets else None for at in range(first, first + len(columns.bodies))]
    return columns._replace(dedup_hashes=marked)


async def open_copies(copies: Sequence[RepublishingCopy]) -> None:
    """Open the copies of all partitions. Partition 0 decides between two copiers, or both would be fenced.

    Raises: ProducerFenced if the other has won; RaftqError.
    """
    first, *others = copies
    await first.open()
    await together(copy.open(first) for copy in others)
