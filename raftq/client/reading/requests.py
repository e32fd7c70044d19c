"""Sends the requests with which readers and tools read one queue's log, its cursors and the offsets to leave out.

A queue can be deleted and created again under the same name. It then has a new id, and its offsets start
at 0 again. A request is *pinned* if it carries the id, so that a node refuses it for any other queue.

Rules:

1. Requests are pinned wherever the protocol allows it. Otherwise a reader could continue at its old offset
   in a new queue, or commit that offset there. The few methods that go by name alone say so.
2. QueueNotFound is believed only once the metadata confirms it, because a node also reports a new partition
   as missing until it has opened it. A reader would otherwise fail whenever partitions are added.
3. Readers leave out *absent* offsets (`absent.py`): those *removed* by key, and those *skipped* when a standby
   copy was promoted.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from raftq.base import last_release
from raftq.base.ids import GroupId, Offset, PartitionNumber
from raftq.base.jumps import Jumps
from raftq.base.limits import OFFSET_MAX
from raftq.base.wire import frames, reading
from raftq.base.wire import operations as ops
from raftq.base.wire.frames import FrameKind
from raftq.base.wire.reading import LATEST, BatchesReply, ReadRequest, StoredBatch
from raftq.client.encryption import Open
from raftq.client.ports import SECOND_US
from raftq.client.reading.absent import NO_OFFSETS, NOTHING_ABSENT, AbsentOffsets, OffsetSet, may_remove, united
from raftq.client.reading.budget import read_allowance
from raftq.client.transport.paging import fetch_pages
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.errors import Busy, InvalidArgument, QueueNotFound

Result = TypeVar("Result")

READ_BYTES: Final = 1024 * 1024
_BUFFER_BYTES: Final = 16 * READ_BYTES
"""The partitions that are read at once share this many bytes. Each still gets at least one batch."""
_OVERFLOW_WAIT_US: Final = 20 * SECOND_US
"""A long poll on an overflow connection lasts up to this long, or half the timeout. There are thousands of them, and
renewing them often would leave the client and the node no time for writes.
"""
_CACHED_QUEUES: Final = 256
"""A client remembers the skipped offsets of this many queues."""


class StoredCursor(NamedTuple):
    """A cursor as the cluster stores it."""

    offsets: dict[int, int]
    """The committed offsets, by partition."""
    reads_all: bool
    """Whether a reader of all partitions committed it. Such a cursor also covers partitions added later."""


class PartitionExtent(NamedTuple):
    """The retained offsets of a partition, with its jumps."""

    held: range
    jumps: Jumps

    @property
    def parts(self) -> list[range]:
        """The retained offsets that are in no jump, ascending."""
        return [range(*part) for part in self.jumps.missing(self.held.start, self.held.stop)]

    @property
    def message_end(self) -> int:
        """The offset after the last message, retained or not. It is 0 if there has never been one."""
        return self.jumps.skip_back(self.held.stop)

    def messages_from(self, position: int) -> int:
        return max(self.jumps.messages_between(position, self.held.stop), 0)


class Stretch(NamedTuple):
    """The batches and the removed offsets that one READ response has for a range of offsets.

    Its first and last batch may reach beyond them. The caller must not use those messages, because
    `removed` does not say whether they are removed.
    """

    offsets: range
    batches: Sequence[StoredBatch]
    removed: OffsetSet
    """These messages must be left out even if one of the batches has them. Otherwise they are not missing."""
    log_end: int
    """Where the log ended. Each message that has superseded a removed one is below it."""
    retained_from: int = 0
    """A trim or retention has removed the messages below it, even those that the first batch has."""

    def untrimmed_offsets(self) -> range:
        """Return `offsets` without the start of a batch that a trim has cut. The caller finds a gap there."""
        if self.batches and self.batches[0].base_offset < self.retained_from:
            trimmed = max(self.retained_from - self.offsets.start, 0)
            return self.offsets[trimmed:]
        return self.offsets


class QueueReads:
    """Sends requests for the queue `info`, and retries each for `seconds`. A slow download may take longer."""

    def __init__(self, router: Router, info: QueueInfo, seconds: float) -> None:
        self.info = info
        self.read_bytes = READ_BYTES
        """The usual size of a response."""
        self._router = router
        self._seconds = seconds

    async def refresh(self) -> None:
        """Update `info` with every partition that was added before this call.

        Raises:
            QueueNotFound: The queue was deleted, even if another now has its name.
        """
        known = self.info
        info = await self._router.current_queue(known.name, self._seconds)
        if not info.continues(known):
            raise QueueNotFound(f"queue {info.name!r} was deleted and recreated")
        # Concurrent calls end in any order, and an older reply must not take partitions away.
        if len(info.groups) >= len(self.info.groups):
            self.info = info

    async def raw_read(
        self,
        partition: PartitionNumber,
        offset: Offset,
        *,
        wait_us: int = 0,
        share: int = 1,
        max_bytes: int | None = None,
        deadline: RetryDeadline | None = None,
        omits_removed: bool = False,
        merges: bool = False,
    ) -> BatchesReply:
        """Send one READ to the partition's leader. `share` is the number of reads that run at once.

        The reply has absent messages, which the caller must leave out. `omits_removed` only saves bytes.
        With `merges`, it may have merged batches, which lack what only a copy of the queue needs.
        """
        router = self._router
        info = self.info
        group = self._group_of(partition)
        max_bytes = min(self.read_bytes if max_bytes is None else max_bytes, _BUFFER_BYTES // share)
        omits = omits_removed and may_remove(info.config)

        async def attempt(deadline: RetryDeadline) -> BatchesReply:
            main = await router.to_leader(group, deadline.left())
            leader = await router.for_long_poll(main, deadline.left() / 2) if wait_us else main
            await router.check_queue(leader, info, deadline.left())
            poll_us = wait_us
            if leader is not main:
                poll_us = min(_OVERFLOW_WAIT_US, int(deadline.left() / 2 * SECOND_US))
                poll_us -= router.outside.entropy.below(poll_us // 2 + 1)  # Spreads the renewals.
            request = ReadRequest(
                info.id, partition, offset, max_bytes, poll_us, omits, merges and leader.names_release
            )
            parts = reading.encode_read(request)
            # `is_patient` starts the timeout again while the download advances.
            frame = await leader.request(
                FrameKind.READ,
                parts,
                deadline.left(),
                is_patient=True,
                request_class="long poll" if wait_us else "fetch",
                wait=0 if leader is main else poll_us / SECOND_US,
            )
            if frame.was_forwarded:  # Another node leads the group, or the partition has moved.
                router.find_leader_later(group)
                router.suspect_move(info.name, QUEUE_CACHE_US)
            skipped_ranges = self._cached_skipped()
            if frame.flags & frames.NOTHING_SKIPPED:
                skipped_ranges[partition] = []
            elif not frame.was_forwarded and skipped_ranges.get(partition) == []:
                # The leader no longer says that nothing is skipped, so `skipped` must request that again.
                # A new queue can become a standby, and be promoted.
                del skipped_ranges[partition]
            return reading.decode_batches(frame.body)

        retried = partial(router.with_retries, attempt, self._seconds, group=group, deadline=deadline)
        if allowance := read_allowance.get():
            return await allowance.read(partial(self._once_open, retried))
        return await self._once_open(retried)

    def deadline(self) -> RetryDeadline:
        return self._router.deadline(self._seconds)

    def in_background(self, request: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._router.in_background(request)

    async def held(self, partition: PartitionNumber) -> range:
        """Return the retained offsets. They end after every message acknowledged before this call."""
        reply = await self.raw_read(partition, LATEST)  # Past the end, so it gets no batch.
        return range(reply.first_offset, reply.end_offset)

    async def extent(self, partition: PartitionNumber) -> PartitionExtent:
        """As `held`, for a caller that counts or searches the offsets."""
        reply = await self.raw_read(partition, LATEST)
        return PartitionExtent(range(reply.first_offset, reply.end_offset), reply.jumps)

    async def jumps(self, partition: PartitionNumber) -> Jumps:
        """Return the offsets that were left out whenever history went back. A recovery may add more at any time."""
        return (await self.raw_read(partition, LATEST)).jumps

    async def opener(self) -> Open | None:
        """Return the function that decrypts bodies, or None if there is nothing to decrypt."""
        keyring = self._router.keyring
        if not keyring.may_decrypt(self.info):
            return None
        return await keyring.opener(self.info, self._call)

    async def unsettled(self, partition: PartitionNumber, start: int) -> ops.Unsettled:
        """Return one page of the partition's records of needed and discarded messages.

        This goes by name. The caller may trust the page once a later `held`, which is pinned, has succeeded.
        """
        request = ops.UNSETTLED(name=self.info.name, partition=partition, start=start)
        return await self._call_leader(partition, request)

    async def key_page(self, partition: PartitionNumber, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Send one request of `read_key`, `read_keys` or `delete_key`."""
        group = self._group_of(partition)
        return await self._once_open(partial(self._router.call, request, self._seconds, group=group, is_patient=True))

    async def offsets_at(self, time_us: int) -> list[ops.FoundOffset]:
        reply = await self._pinned(ops.OFFSETS_AT(name=self.info.name, time=time_us))
        return reply["offsets"]

    # --- Absent offsets ----------------------------------------------------------------------

    async def absent(self, partition: PartitionNumber, offsets: range) -> AbsentOffsets:
        """Return the skipped and the removed offsets among `offsets`. The result may have others too."""
        jumps = united(await self.jumps(partition))
        return AbsentOffsets(await self.skipped(partition), jumps) | await self.removed(partition, offsets)

    async def removed(self, partition: PartitionNumber, offsets: range) -> AbsentOffsets:
        """Return the whole removed ranges that have any of `offsets`. A READ lists those that it spans.

        They include every removal that was done before this call, and may include jumps.
        """
        if not offsets or not may_remove(self.info.config):
            return NOTHING_ABSENT
        ranges: list[tuple[int, int]] = []
        start = offsets.start
        while True:
            request = ops.REMOVED_OFFSETS(
                name=self.info.name, id=self.info.id, partition=partition, start=start, stop=offsets.stop
            )
            page = await self._call_leader(partition, request)
            ranges += reading.decode_ranges(page["ranges"])
            if page["next"] is None:
                # A removal between two pages can make their ranges overlap.
                return AbsentOffsets(removed=united(sorted(ranges)), log_end=page["end"])
            start = page["next"]

    async def kinds(self, partition: PartitionNumber, start: int, stop: int) -> ops.KindsPage:
        """Return one page of the duplicates and the cancelled messages from `start` on."""
        request = ops.MESSAGE_KINDS(name=self.info.name, id=self.info.id, partition=partition, start=start, stop=stop)
        return await self._call_leader(partition, request)

    async def complete_from(self, partition: PartitionNumber) -> int:
        """Return the offset from which no settled message is gone."""
        request = ops.COMPLETE_FROM(name=self.info.name, id=self.info.id, partition=partition)
        return (await self._call_leader(partition, request))["offset"]

    async def reasons(self, subscription: str, partition: PartitionNumber, offsets: list[int]) -> list[str]:
        """Return why each message has ended in the subscription, or "" if it has no such reason."""
        places: list[list[int]] = [[partition, offset] for offset in offsets]
        request = ops.MESSAGE_STATUS(
            name=self.info.name, id=self.info.id, subscription=subscription, partition=partition, offsets=places
        )
        return [reason for _, reason, *_ in (await self._call_leader(partition, request))["statuses"]]

    async def skipped(self, partition: PartitionNumber) -> OffsetSet:
        """Return the offsets that promotions have skipped.

        Call this after each READ, since the queue may have been promoted meanwhile. It is cheap: a client
        asks once for each partition, and not at all if a READ has said that nothing is skipped.
        """
        ranges = self._cached_skipped().get(partition)
        if ranges is None:
            ranges = await self._ask_skipped(partition)
        return OffsetSet(ranges) if ranges else NO_OFFSETS

    async def _ask_skipped(self, partition: PartitionNumber) -> list[tuple[int, int]]:
        request = ops.SKIPPED_OFFSETS(name=self.info.name, id=self.info.id, partition=partition)
        reply = await self._call_leader(partition, request)
        ranges = [(start, stop) for start, stop in reply["ranges"]]
        self._cached_skipped()[partition] = ranges
        return ranges

    def _cached_skipped(self) -> dict[int, list[tuple[int, int]]]:
        """Return this queue's skipped ranges by partition, from the cache that a client's readers share."""
        by_queue = self._router.skipped_ranges
        if self.info.id not in by_queue and len(by_queue) >= _CACHED_QUEUES:
            oldest_queue = next(iter(by_queue))
            del by_queue[oldest_queue]
        return by_queue.setdefault(self.info.id, {})

    # --- A worker's look behind busy keys (`consuming/lookahead.py`) -------------------------

    async def ready(self, subscription: str, partition: PartitionNumber) -> list[range]:
        """Return the offsets of the subscription's ready messages. This goes by name."""
        ready: list[range] = []
        page_start = 0
        while True:
            page = await self._states(subscription, partition, page_start, skipping=False)
            for start, stop, state, *_ in page["ranges"]:
                if state == "ready":
                    ready.append(range(start, stop))
            if not page["more"]:
                return ready
            page_start = page["stop"]

    async def may_skip(self, subscription: str, partition: PartitionNumber) -> bool:
        """Tell the leader that a worker skips a backlog, and return whether it may. This goes by name.

        The request starts past every offset, so that the reply lists no messages.
        """
        reply = await self._states(subscription, partition, OFFSET_MAX, skipping=True)
        return reply.get("may_skip", False)

    async def _states(
        self, subscription: str, partition: PartitionNumber, start: int, *, skipping: bool
    ) -> ops.MessageStates:
        """Request one page of message states."""
        request = ops.MESSAGE_STATES(
            name=self.info.name, subscription=subscription, partition=partition, start=start, skipping=skipping
        )
        return await self._router.call(request, self._seconds, group=self._group_of(partition))

    # --- Cursors -----------------------------------------------------------------------------

    async def cursor(self, name: str) -> StoredCursor:
        """Return the cursor, which has no offsets if it does not exist."""
        try:
            pages = await fetch_pages(self._pinned, ops.CURSORS(name=self.info.name, cursor=name))
        except InvalidArgument as error:
            if last_release.NO_SINGLE_CURSOR not in str(error):
                raise
            pages = await fetch_pages(self._pinned, ops.CURSORS(name=self.info.name))
        offsets = {partition: offset for page in pages for partition, offset, *_ in page["cursors"].get(name, ())}
        return StoredCursor(offsets, reads_all=any(name in page.get("reading_all", ()) for page in pages))

    async def commit(self, cursor: str, partition: PartitionNumber, offset: int, *, reads_all: bool = False) -> None:
        """Store an offset in a cursor.

        With `reads_all`, partition 0 also records that the reader reads every partition.
        """
        request = ops.COMMIT_CURSOR(name=self.info.name, partition=partition, cursor=cursor, offset=offset)
        if reads_all:
            request["reads_all"] = True
        await self._pinned(request)

    # --- Sending -----------------------------------------------------------------------------

    def _group_of(self, partition: PartitionNumber) -> GroupId:
        """Return the group that hosts the partition. It differs from the one in `info` after a move."""
        return self._router.latest(self.info).groups[partition]

    async def _call(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        return await self._router.call(request, self._seconds)

    async def _call_leader(self, partition: PartitionNumber, request: ops.Call[ops.Reply]) -> ops.Reply:
        group = self._group_of(partition)
        return await self._once_open(partial(self._router.call, request, self._seconds, group=group))

    async def _pinned(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Send a request with the queue's id and number of partitions, the fields of `ops.KnownQueue`."""
        pinned = ops.Call[ops.Reply](request, id=self.info.id, partitions=len(self.info.groups))
        return await self._once_open(partial(self._call, pinned))

    async def _once_open(self, request: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat a request while the node reports the queue as missing, but the metadata has it (rule 2)."""
        deadline = self._router.deadline(self._seconds)
        while True:
            try:
                return await request()
            except QueueNotFound as error:
                self._router.forget(self.info.name)
                if error.reason == "moved":
                    raise  # It is in another cluster, so waiting is useless.
                await self.refresh()
                await deadline.after(Busy(str(error)))
