"""Fetches and unpacks one partition's batches for a `Reader`, and keeps its position there.

    node --fetch--> _batches --unpack--> ready --> the application
                                         ^    ^
                                  position    _next

A gap is a range of offsets that are no longer retained. Skipped offsets (`absent_offsets.py`) were left out
in a failover to a standby, and removed ones by retention by key (`keep_last`) or `delete_key`. Neither are a gap.
Consecutive batches of one message each are merged. Unlike a stored batch, the result can cross the reader's
`end` and the edge of skipped offsets. A message is folded if its partition no longer records whether it was a
duplicate (`duplicate_records.py`).
A stretch is the content of one response, and a pass is one read up to a fixed end.

Rules:

1. The position moves only past a message that the application has taken, a duplicate that it asked to skip,
   skipped or removed offsets, or a gap that is being raised as OffsetOutOfRange. Any other move would lose
   messages silently. A failed or cancelled call leaves the position alone, so the caller can try again.
2. Each gap is raised once, and the position is then after it. Otherwise the reader could never get past it.
3. One batch is unpacked at a time, plus a few small ones, because compressed batches may expand greatly.
4. Another thread may take messages from `ready`, or read `position`, at any time. So messages enter `ready`
   before `_next` moves past them. Otherwise that thread could commit a position after unread messages.
5. When the reader passes removed offsets, its `end` moves to where the log ended when they were listed.
   Otherwise it would miss a key that was overwritten while it read, because the new value is beyond `end`.
   A catch-up (`CatchUp`) fetches that added part, or a slow reader would never reach its `end`.
6. A jump (`base/jumps.py`) is passed silently from its start, and raised like a gap from inside. A reader there has
   taken messages that the queue has lost, and what it has built from them is wrong.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Final, Generic, NamedTuple, TypeVar

from raftq.base.batch import DEDUP, FLAGS_AT, HEADER_BYTES, NO_DEDUP, Batch, read_header, unpacked_bytes
from raftq.base.env.spool import Spool
from raftq.base.ids import Offset, PartitionNumber, SessionId
from raftq.base.jumps import NO_JUMPS, Jumps
from raftq.base.limits import KIB
from raftq.base.wire.read_requests import (
    LATEST,
    BatchesReply,
    BatchFields,
    MergedBatch,
    StoredBatch,
    decode_batches,
    encode_batches,
    merge_first_run,
)
from raftq.client.encryption import Open, open_message
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import AnyMessage, BatchSource, Settler, Target, messages_of, send_times, verify_received
from raftq.client.reading.absent_offsets import NO_OFFSETS, NOTHING_ABSENT, AbsentOffsets, OffsetSet, may_remove
from raftq.client.reading.duplicate_records import ReaderDuplicates
from raftq.client.reading.queue_reads import QueueReads, Stretch
from raftq.client.transport.router_cache import QueueInfo
from raftq.errors import OffsetOutOfRange, RaftqError

_STEPS_TO_SEND: Final = 2
"""The iterations of the event loop that a new task needs to write its request.

`read` waits for them, because the application may not yield to the loop until it needs the next batches.
"""

Note = TypeVar("Note")
"""Whatever the caller must learn about a stretch when it is fetched. It stays in memory."""
Fetch = Callable[[range, int], Awaitable[tuple[Stretch, Note]]]
"""Fetches about so many bytes from the start of the offsets. The stretch may reach beyond their end."""

_LAPS_MAX: Final = 8

_log = logging.getLogger("raftq.client")

_READY_MESSAGES_MAX: Final = 128
_SMALL_BATCH_BYTES: Final = 64 * KIB


class ReadAhead:
    """Reads one partition, with at most one request ahead of the reader.

    That request is the *early request*. It is only an optimization: if it fails, or the reader turns out to
    want another offset, its result is dropped and an ordinary request is sent.
    """

    def __init__(self, reads: QueueReads, partition: PartitionNumber) -> None:
        self._reads = reads
        self._read = partial(reads.raw_read, partition, omits_removed=True, merges=True)
        self._has_read = False
        self._early_request: asyncio.Task[None] | None = None
        self._early_reply: dict[Offset, BatchesReply] = {}
        """The reply to the early request, if it has come, under the offset that was requested."""

    async def read(self, offset: Offset, end: int, *, wait_us: int, share: int) -> BatchesReply:
        """Return the batches from `offset` on, as `QueueReads.raw_read` does. The reader stops at `end`."""
        deadline = None
        task = self._early_request
        # A task that was started on another event loop cannot be awaited here.
        if task and not task.done() and task.get_loop() is asyncio.get_running_loop():
            # This wait counts against the timeout, or an outage would take twice as long to report.
            deadline = self._reads.deadline()
            await asyncio.gather(task, return_exceptions=True)
        reply = self._early_reply.get(offset)
        self._early_reply = {}
        if reply is None:
            reply = await self._read(offset, wait_us=wait_us, share=share, deadline=deadline)
        # The first reply starts no early request, so that a short read costs only one request.
        # Neither does one of several partitions that are read at once: those share a bounded buffer.
        if self._has_read and share == 1 and reply.batches:
            with suppress(RaftqError):  # A damaged batch is reported when the reader unpacks it.
                last = reply.batches[-1]
                last_end = last.base_offset + read_header(last.data).count
                removed = AbsentOffsets.of_reply(reply, NO_OFFSETS).removed
                next_offset = Offset(removed.first_from(last_end))
                if next_offset < min(end, reply.end_offset):
                    self._early_request = self._reads.in_background(self._read_early(next_offset))
                    for _ in range(_STEPS_TO_SEND):
                        await asyncio.sleep(0)
        self._has_read = True
        return reply

    async def _read_early(self, offset: Offset) -> None:
        self._early_reply = {offset: await self._read(offset)}


class CatchUp(Generic[Note]):
    """One catch-up, which reads at least `offsets`. `name` is the partition's, for a warning.

    A full read, or pass, must see every key. If it meets removed offsets, it must read on to where the log ended
    when they were listed, because the messages that have superseded them may be anywhere below that. On its way it
    can meet further removed offsets. Reaching an end that has moved on meanwhile is a *lap*. At the pace of a slow
    application the laps would never stop. So `CatchUp` fetches them all into a spool, a buffer that overflows to a
    temporary file, and only then returns them. It works in stretches, each the content of one response.

    Rules:

    1. The caller waits for the fetching. A background task would starve while the application blocks the event loop.
    2. A spooled stretch keeps its own list of removed offsets. Applying a later one would need another lap.
    3. Each lap requests larger responses, so that a long round trip does not keep the pass behind the writers.
    4. After `_LAPS_MAX` laps the spool is emptied before the catch-up goes on. Otherwise a connection that is
       slower than the writers would fill the disk.
    """

    def __init__(self, name: str, offsets: range, read_bytes: int) -> None:
        self.position = offsets.start
        """Where the next stretch that `take` returns begins."""
        self._name = name
        self._read_bytes = read_bytes
        self._unfetched = offsets
        self._lap_end = offsets.stop
        self._laps = 0
        self._spool = Spool()
        self._spooled: deque[tuple[range, Note]] = deque()

    @property
    def is_done(self) -> bool:
        return not (self._spooled or self._unfetched)

    async def fill(self, fetch: Fetch[Note]) -> None:
        """Spool what is left to fetch, as far as rule 4 allows. A failed or cancelled call loses nothing."""
        if not self._spooled and self._laps == _LAPS_MAX:
            self._laps = 0
            _log.warning(
                "keys of %s are overwritten faster than this client can fetch them, "
                "so its pass goes on until the writers slow down",
                self._name,
            )
        while self._unfetched and self._laps < _LAPS_MAX:
            stretch, note = await fetch(self._unfetched, self._read_bytes << self._laps)
            self._put(stretch, note)

    async def take(self, fetch: Fetch[Note]) -> tuple[Stretch, Note]:
        """Fill the spool, and return its first stretch."""
        await self.fill(fetch)
        reply = decode_batches(memoryview(self._spool.take()))
        offsets, note = self._spooled.popleft()
        self.position = offsets.stop
        removed = OffsetSet(reply.removed or ())
        return Stretch(offsets, reply.batches, removed, reply.end_offset, reply.first_offset), note

    def _put(self, stretch: Stretch, note: Note) -> None:
        offsets, batches, removed, log_end, retained_from = stretch
        reply = (Offset(retained_from), Offset(log_end), batches, removed.ranges, NO_JUMPS)
        self._spool.put(b"".join(encode_batches(reply)))
        self._spooled.append((offsets, note))
        end = self._unfetched.stop
        if removed.overlapping(offsets):
            end = max(end, log_end)
        self._unfetched = range(offsets.stop, end)
        if offsets.stop >= self._lap_end:
            self._laps += 1
            self._lap_end = end


class UnpackSettings(NamedTuple, Generic[AnyMessage]):
    """How a reader turns batches into messages."""

    kind: type[AnyMessage]
    settler: Settler
    times: HybridClock
    """It is told the time of each batch, so that what the client sends afterwards has a later time."""
    skips_duplicates: bool


class ReaderStart(NamedTuple):
    """Where a reader begins in a partition."""

    offset: int | None
    """None means "earliest": the first message that is retained when the reader first asks."""
    is_complete: bool = True
    """False if the reader begins at a time, and messages since that time may be gone."""


class _StretchRecords(NamedTuple):
    """Where a stretch's retained messages begin, and which of them are duplicates or skipped.

    These are collected when the stretch is fetched, because a node forgets them once the messages are removed.
    """

    retained_from: int
    duplicates: ReaderDuplicates
    skipped: OffsetSet
    jumps: Jumps


class _ReadSource(BatchSource):
    """A source that can have duplicates. A plain `BatchSource` has no slot for them, since no delivery has any."""

    __slots__ = ("duplicates",)


def reader_target(info: QueueInfo, partition: PartitionNumber) -> Target:
    """Return the target of a reader's messages. Unlike a consumer's, it has no subscription or session."""
    return Target(
        queue=info.name, queue_id=info.id, subscription="", group=info.groups[partition], session=SessionId(0)
    )


def check_written(partition_name: str, offset: int, end: int) -> None:
    if offset > end:
        raise OffsetOutOfRange(
            f"offset {offset} of {partition_name} does not exist yet; the log ends at {end}", reason="not_written_yet"
        )


def lost_history(partition_name: str, position: int, jumps: Jumps) -> OffsetOutOfRange:
    """Return the error for a position that is inside one of the jumps."""
    (jump,) = (each for each in jumps if each.has_lost(position))
    return OffsetOutOfRange(
        f"position {position} of {partition_name} is in lost history: a restore, a promotion or a recovery has "
        f"taken the partition back to offset {jump.start}, and whatever was read from there on is gone; "
        f"resume from {jumps.skip(position)}",
        reason="lost_history",
    )


class PartitionReader(Generic[AnyMessage]):
    """Reads one partition: `fetch` gets batches, and `unpack` moves their messages to `ready`."""

    def __init__(
        self, reads: QueueReads, number: PartitionNumber, beginning: ReaderStart, unpacking: UnpackSettings[AnyMessage]
    ) -> None:
        self.number = number
        self.ready: deque[AnyMessage] = deque()
        self.end: int = LATEST
        """The offset at which the reader stops. The partition once ended there, so no stored batch crosses it."""
        self._planned = range(LATEST)
        """The offsets that were retained when the pass began."""
        self._catch_up: CatchUp[_StretchRecords] | None = None
        self._reads = reads
        self._ahead = ReadAhead(reads, number)
        self._unpacking = unpacking
        self._name = f"{reads.info.name!r}/{number}"
        self._target = reader_target(reads.info, number)
        self._duplicates = ReaderDuplicates(reads, number)
        self._absent = NOTHING_ABSENT
        """The absent offsets up to the end of `_batches`."""
        self._jumps = NO_JUMPS
        self._decrypt: Open | None = None
        self._next = 0 if beginning.offset is None else beginning.offset
        """The first offset that has not been unpacked."""
        self._seeks_earliest = beginning.offset is None
        """Whether the reader begins at "earliest" and has not learned that offset, so `_next` is a placeholder."""
        self._is_complete = beginning.is_complete
        self._retained_from = 0
        """Any offsets from `_next` up to this one are a gap."""
        self._batches: deque[StoredBatch] = deque()
        """The batches that are fetched and not yet used up."""

    @property
    def position(self) -> int:
        """The offset of the first message that the application has not taken."""
        # `_next` is read first (rule 4). If it were read after `ready` was found empty, another thread
        # could unpack a batch in between, and the position would be after that batch.
        unpacked_until = self._next
        try:
            return self.ready[0].offset
        except IndexError:
            return unpacked_until

    async def commit(self, cursor: str, position: int, *, reads_all: bool) -> None:
        """Store `position` in the cursor. `reads_all` records that the reader reads every partition."""
        if self._seeks_earliest:
            # With the placeholder 0 in its cursor, the next reader would report a gap for messages
            # that were gone before this one began.
            retained = await self._reads.held(self.number)
            # A concurrent fetch may have found the beginning during that request. `retained.start`
            # could then be after messages that the application has not taken.
            if self._seeks_earliest:
                position = retained.start
        await self._reads.commit(cursor, self.number, position, reads_all=reads_all)

    async def find_end(self) -> None:
        """Make the reader stop at the partition's present end."""
        reply = await self._reads.raw_read(self.number, LATEST)
        check_written(self._name, self._next, reply.end_offset)
        self.end = reply.end_offset
        self._planned = range(reply.first_offset, reply.end_offset)
        self.drop_spool()
        has_jumped = reply.jumps != self._jumps
        self._jumps = reply.jumps
        if reply.removed is not None or has_jumped:
            # What an earlier pass has fetched may have been removed or lost since.
            if self.position >= reply.first_offset or reply.jumps.covers(self.position):
                self._next = self.position
                self.ready.clear()
            self._batches.clear()
            self._ahead = ReadAhead(self._reads, self.number)
        if reply.first_offset >= reply.end_offset:
            # No message is retained, so a fetch would only wait for a new one. `unpack` can reach
            # the end, and report any gap, without it.
            self._note_retained(reply.end_offset)

    def drop_spool(self) -> None:
        """Free what a catch-up has fetched. The position stays."""
        self._catch_up = None

    async def fetch(self, *, wait_us: int, share: int = 1, max_bytes: int | None = None) -> None:
        """Get the next batches, once `unpack` has returned False.

        `share` is the number of partitions that are being fetched at once, and so share one buffer.
        With `max_bytes`, it gets about that much, or one batch, and requests nothing ahead.
        """
        start = Offset(self._next)
        self._decrypt = await self._reads.opener()
        if start >= self._planned.stop:
            self._keep(*await self._next_of_catch_up(wait_us))
            return
        if max_bytes is None:
            end = min(self.end, self._planned.stop)
            reply = await self._ahead.read(start, end, wait_us=wait_us, share=share)
        else:
            reply = await self._read(start, wait_us=wait_us, max_bytes=max_bytes)
        stretch, records = await self._examine(start, reply, self._duplicates)
        # A reader that begins at "earliest" jumps over its first offsets, so `unpack` cannot apply rule 5 to them.
        # With `keep_last` they may have been superseded and then have expired, which no reply lists.
        config = self._reads.info.config
        is_compacted = (stretch.removed and may_remove(config)) or config.get("keep_last")
        if is_compacted and self._seeks_earliest and records.retained_from > self._planned.start:
            self.end = max(self.end, stretch.log_end)
        self._keep(stretch, records)

    async def _read(self, start: int, *, wait_us: int, max_bytes: int) -> BatchesReply:
        return await self._reads.raw_read(
            self.number, Offset(start), wait_us=wait_us, max_bytes=max_bytes, omits_removed=True, merges=True
        )

    async def _next_of_catch_up(self, wait_us: int) -> tuple[Stretch, _StretchRecords]:
        duplicates = self._duplicates

        async def fetch(left: range, max_bytes: int) -> tuple[Stretch, _StretchRecords]:
            nonlocal duplicates
            reply = await self._read(left.start, wait_us=wait_us, max_bytes=max_bytes)
            stretch, records = await self._examine(left.start, reply, duplicates)
            duplicates = records.duplicates
            return stretch, records

        catch_up = self._catch_up
        # If a batch could not be unpacked, the spool has moved past it. A new catch-up fetches it again.
        if catch_up is None or catch_up.position > self._next:
            catch_up = CatchUp(self._name, range(self._next, self.end), self._reads.read_bytes)
            self._catch_up = catch_up
        taken = await catch_up.take(fetch)
        if catch_up.is_done:
            self.drop_spool()  # Otherwise each partition of the pass would keep a file.
        return taken

    async def _examine(
        self, start: int, reply: BatchesReply, duplicates: ReaderDuplicates
    ) -> tuple[Stretch, _StretchRecords]:
        """Drop the unwanted batches of a reply, and get the records of the others unless `duplicates` has them."""
        check_written(self._name, start, reply.end_offset)
        batches = reply.batches
        # A node sends the first batch that it has from `start` on. So the offsets before that batch are
        # gone or removed, and if it sends none, so are all up to the partition's end.
        first_sent = _base_offset(batches[0]) if batches else reply.end_offset
        retained_from: int = max(reply.first_offset, first_sent)
        stop = _end_offset(batches[-1]) if batches else reply.end_offset

        # This follows the READ, whose reply usually says that nothing is skipped and so saves a request.
        skipped = self._absent.skipped
        if start < reply.end_offset:
            skipped = await self._reads.skipped(self.number)
        absent = AbsentOffsets.of_reply(reply, skipped)
        batches = absent.present_batches(batches)

        dedup_end = _end_of_dedup_ids(batches)
        if dedup_end > duplicates.known_until:
            duplicates = copy(duplicates)  # Spooled stretches still need the earlier records.
            # Retention or folding may have removed the records of fetched messages. Those messages
            # become a gap, because a duplicate among them would pass for a new message.
            records_from = await duplicates.learn(start, dedup_end)
            retained_from = duplicates.folded.first_from(max(retained_from, records_from))
            if duplicates.absent:
                # A read-ahead reply is older than the records, and may lack a removal that has dropped one.
                self._ahead = ReadAhead(self._reads, self.number)
        absent |= duplicates.absent
        stretch = Stretch(
            offsets=range(start, absent.removed.first_from(stop)),
            batches=batches,
            removed=absent.removed,
            log_end=max(reply.end_offset, absent.log_end),
        )
        return stretch, _StretchRecords(retained_from, duplicates, skipped, reply.jumps)

    def _keep(self, stretch: Stretch, records: _StretchRecords) -> None:
        """Hand a stretch to `unpack`. It has no await, so no batch is unpacked without its records."""
        self._note_retained(records.retained_from)
        self._duplicates = records.duplicates
        self._jumps = records.jumps
        self._absent = AbsentOffsets(records.skipped, stretch.removed, stretch.log_end)
        self._batches.extend(stretch.batches)

    def _note_retained(self, first: int) -> None:
        if self._seeks_earliest:  # What is gone before the reader begins is no gap.
            self._next = first
            self._seeks_earliest = False
        # Batches beyond an earlier `end` may be left over. They can still be unpacked, and are no gap.
        if not self._batches:
            self._retained_from = first

    def unpack(self) -> bool:
        """Return whether a message is `ready`. If none is, the reader is at `end` or needs a `fetch`.

        Raises:
            OffsetOutOfRange: The reader has reached a gap, or stands in lost history. The next call continues after it.
        """
        if not self._is_complete:
            self._is_complete = True
            raise OffsetOutOfRange(
                f"messages before offset {self._next} of {self._name} are no longer retained, "
                f"and some may be newer than the start time; resume from {self._next}"
            )
        batches = self._batches
        skipped = self._absent.skipped
        removed = self._absent.removed
        jumps = self._jumps
        while not self.ready:
            if jumps:
                self._pass_jump()
            if skipped:
                self._next = skipped.first_from(self._next)
            if self._next >= self.end:
                return False
            if removed and self._next in removed:
                self.end = max(self.end, self._absent.log_end)  # See rule 5.
                self._next = removed.first_from(self._next)
                continue
            next_fetched = _base_offset(batches[0]) if batches else 0
            next_retained = max(self._next, self._retained_from, next_fetched)
            next_readable = self._duplicates.folded.first_from(next_retained)
            if next_readable > self._next:
                gap_start = self._next
                gap_stop = removed.next_start(gap_start, next_readable)
                self._next = gap_stop
                raise self._gap_error(range(gap_start, gap_stop))
            if not batches:
                return False
            try:
                self._take(batches)
            except RaftqError:
                # The next attempt fetches the batch again, and may get an intact copy or a new key.
                batches.clear()
                raise
            with suppress(RaftqError):  # It recurs once the earlier messages are taken.
                self._take_small(batches)
        return True

    def _pass_jump(self) -> None:
        """Move past the jump that the reader is at, if any (rule 6)."""
        position = self._next
        self._next = self._jumps.skip(position)
        if self._jumps.has_lost(position):
            raise lost_history(self._name, position, self._jumps)

    def _gap_error(self, gap: range) -> OffsetOutOfRange:
        text = f"offsets {gap.start} to {gap[-1]} of {self._name} are no longer retained; resume from {gap.stop}"
        if gap.start == self._jumps.skip(0) and not self._reads.info.is_log:
            text += (
                '. Only a queue with retain="log" keeps its settled messages; '
                'start at "earliest" to read what this one still stores'
            )
        return OffsetOutOfRange(text)

    def _take_small(self, batches: deque[StoredBatch]) -> None:
        """Unpack the next small batches too, while only removed offsets lie between them.

        Otherwise a blocking reader would wait for the event loop's thread once for each message.
        """
        absent = self._absent
        while batches and len(self.ready) < _READY_MESSAGES_MAX:
            _, offset, _, data = batches[0]
            follows = offset == (self._next if absent.skipped else absent.removed.first_from(self._next))
            is_readable = self._retained_from <= offset < self.end and offset not in self._duplicates.folded
            if not (follows and is_readable) or offset in absent.skipped or self._jumps.covers(self._next):
                return
            if len(data) < HEADER_BYTES or unpacked_bytes(data) > _SMALL_BATCH_BYTES:
                return
            if offset > self._next:
                self.end = max(self.end, absent.log_end)  # See rule 5.
                self._next = offset
            self._take(batches)

    def _take(self, batches: deque[StoredBatch]) -> None:
        """Unpack the first batch into `ready`, and drop it unless it has messages for later."""
        unpacking = self._unpacking
        merge_first_run(batches)
        stored = batches[0]
        _, base_offset, _, data = stored
        data = bytes(data)
        header = verify_received(data, stored, self._target.queue_id, self.number, "read")
        batch = Batch(data, header)
        start = Offset(self._next)
        batch_end = base_offset + header.count
        if batch_end <= start:  # The position has already passed all of its messages.
            batches.popleft()
            return
        stop = batch_end
        if isinstance(stored, MergedBatch):
            stop = self._absent.skipped.next_start(start, min(stop, self.end))
        # Unpacking stops before folded messages, which `unpack` then reports as a gap.
        stop = self._duplicates.folded.next_start(start, stop)
        # The two zeros are the delivery and the delivery count, which a read does not have.
        source = _ReadSource(self._target, unpacking.settler, batch, stored, 0, 0, start, Offset(stop))
        # In a batch without dedup ids, any discarded message was discarded for another reason.
        duplicates = source.duplicates = self._duplicates_of(source) if header.flags & DEDUP else ()
        unpacking.times.saw(*send_times(batch, stored))
        messages = messages_of(source, unpacking.kind)
        if self._absent.removed:
            messages = self._without_removed(messages, range(start, stop))
        if duplicates and unpacking.skips_duplicates:
            messages = [message for message in messages if message.offset not in duplicates]
        if self._decrypt is not None:
            for index, message in enumerate(messages):
                try:
                    open_message(message, self._decrypt)
                except RaftqError:
                    if message.offset == start or not source.is_merged:
                        raise
                    # The messages before it were other batches, and must not fail with it. The next call raises.
                    messages = messages[:index]
                    stop = message.offset
                    break
        self.ready.extend(messages)
        self._next = stop
        if stop == batch_end:
            batches.popleft()

    def _duplicates_of(self, source: BatchSource) -> set[int]:
        duplicates = self._duplicates.among(source.batch.header, source.start, source.stop)
        if not (duplicates and source.is_merged):
            return duplicates
        hashes = source.batch.dedup_hashes
        return {offset for offset in duplicates if hashes[offset - source.base_offset] != NO_DEDUP}

    def _without_removed(self, messages: list[AnyMessage], offsets: range) -> list[AnyMessage]:
        retained: list[AnyMessage] = []
        for part in self._absent.removed.around(offsets):
            retained += messages[part.start - offsets.start : part.stop - offsets.start]
        if len(retained) < len(messages):
            self.end = max(self.end, self._absent.log_end)  # See rule 5.
        return retained


def _base_offset(stored: BatchFields) -> Offset:
    _, base_offset, _, _ = stored
    return base_offset


def _end_offset(stored: BatchFields) -> int:
    _, base_offset, _, data = stored
    try:
        return base_offset + read_header(data).count
    except RaftqError:  # A damaged batch is reported when the reader unpacks it.
        return base_offset + 1


def _end_of_dedup_ids(batches: Sequence[BatchFields]) -> int:
    """Return the offset after the last batch that has dedup ids, or 0 if none has.

    This runs for every fetched batch, so it looks at the byte of flags without decoding the header.
    """
    for _, base_offset, _, data in reversed(batches):
        if len(data) > FLAGS_AT and data[FLAGS_AT] & DEDUP:
            return base_offset + read_header(data).count
    return 0
