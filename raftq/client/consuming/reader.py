"""The reader: replays one partition's messages in order, without consuming them.

Rules:

1. A gap is never skipped silently. Reading offsets that are no longer retained raises
   OffsetOutOfRange, which names them, and the next read continues after the gap.
2. At the end of the log a reader waits for more, unless `follow=False`.
3. A cursor is a position that the cluster stores: after the last message yielded before `commit`.
   It does not delay retention, so messages removed meanwhile are a gap.
4. Batches are unpacked one at a time, because compressed ones may expand greatly.
"""

from collections import deque
from typing import Final, Generic, Self

from raftq.batch import Batch
from raftq.client.encryption import Open
from raftq.client.hybrid_clock import HybridClock
from raftq.client.message import (
    AnyMessage,
    Settler,
    Source,
    Target,
    messages_of,
)
from raftq.client.options import Start, read_start
from raftq.client.ports import SECOND_US
from raftq.client.transport.queue_info import QueueInfo, queue_info
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.errors import InvalidArgument, OffsetOutOfRange, ProtocolError, QueueNotFound
from raftq.ids import Offset, Partition, QueueId, SessionId
from raftq.wire import operations as ops
from raftq.wire import reading
from raftq.wire.control import check_cursor
from raftq.wire.frames import FrameKind
from raftq.wire.reading import LATEST, Batches, Read

READ_BYTES: Final = 1024 * 1024
WAIT_SECONDS: Final = 2.0
"""Shorter than one attempt, so that a long poll is never mistaken for an unresponsive node."""


class Reader(Generic[AnyMessage]):
    """An iterator over one partition; see `AsyncClient.reader`.

    Iteration raises `OffsetOutOfRange` if the position is outside the retained log, and
    `QueueNotFound` if the queue does not exist.
    """

    def __init__(
        self,
        router: Router,
        times: HybridClock,
        queue: str,
        partition: int,
        start: Start,
        kind: type[AnyMessage],
        settler: Settler,
        *,
        cursor: str | None,
        follow: bool,
        seconds: float,
    ) -> None:
        self.queue = queue
        self.partition = Partition(partition)
        self.cursor = None if cursor is None else check_cursor(cursor)
        self._start = read_start(start)
        self._router = router
        self._times = times
        self._kind = kind
        self._settler = settler
        self._follow = follow
        self._seconds = seconds
        self._gaps_allowed = False
        self._open: Open | None = None
        self._queue_id: QueueId | None = None
        """Detects a recreated queue, in which the old offsets mean nothing."""
        self._next: Offset | None = None
        """None until the start position is resolved."""
        self._ready: deque[AnyMessage] = deque()
        self._stored: deque[tuple[reading.StoredBatch, Target]] = deque()
        """Batches that were read and not yet unpacked."""
        self._gap = ""
        """The text of the OffsetOutOfRange to raise before the next message, if any."""

    @property
    def next_offset(self) -> int | None:
        """The offset at which the next read begins, or None if it is not known yet."""
        if self._ready:
            return self._ready[0].offset
        return None if self._next == LATEST else self._next

    async def commit(self) -> None:
        """Store the position after the last yielded message in the reader's cursor.

        A cursor only moves forward. `AsyncClient.drop_cursor` resets it.

        Raises:
            InvalidArgument: The reader has no cursor.
        """
        if self.cursor is None:
            raise InvalidArgument("this reader has no cursor; open it with cursor='NAME'")
        while self.next_offset is None:
            await self._fill()
        request = ops.COMMIT_CURSOR(
            name=self.queue, partition=self.partition, cursor=self.cursor, offset=self.next_offset
        )
        await self._router.call(request, self._seconds)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AnyMessage:
        while not self._ready:
            if self._gap:
                gap, self._gap = self._gap, ""
                raise OffsetOutOfRange(gap)
            if not await self._fill():
                raise StopAsyncIteration
        return self._ready.popleft()

    def put_back(self, message: AnyMessage) -> None:
        """Internal: the application did not get this message, so it is the next one again."""
        self._ready.appendleft(message)

    async def _fill(self) -> bool:
        """Unpack a batch or read more. Returns False at the end of the log without `follow`."""
        if self._stored:
            self._take(*self._stored[0])
            return True
        info = await self._router.queue(self.queue, self._seconds, refresh=self._queue_id is None)
        if self._router.keyring.may_decrypt(info):
            self._open = await self._router.keyring.opener(
                info, lambda request: self._router.call(request, self._seconds)
            )
        if self._queue_id not in (None, info.id):
            raise QueueNotFound(
                f"queue {self.queue!r} was deleted and recreated; open another reader"
            )
        self._queue_id = info.id
        if self.partition >= len(info.groups):
            # The queue may have grown since the responding node or this client cached it.
            request = ops.METADATA(queue=self.queue, fresh=True)
            fresh = queue_info((await self._router.call(request, self._seconds))["queues"][0])
            info = fresh if fresh.id == info.id else info
        if self.partition >= len(info.groups):
            raise InvalidArgument(
                f"{self.queue!r} has {len(info.groups)} partitions; there is no partition {self.partition}"
            )
        if self._next is None:
            await self._find_start()
            if self._gap:
                return True
        assert self._next is not None
        begin = self._next
        try:
            reply = await self._read(info, begin)
        except QueueNotFound:
            self._router.forget(self.queue)  # It may have been recreated.
            raise
        if begin == LATEST:
            self._next = reply.end_offset
            return self._follow
        if begin > reply.end_offset:
            raise OffsetOutOfRange(
                f"offset {begin} of {self.queue!r}/{self.partition} does not exist yet; the log ends at "
                f"{reply.end_offset}"
            )
        if begin < reply.first_offset:
            self._skip(begin, reply.first_offset)
            if self._gap:
                return True
        target = Target(self.queue, info.id, "", info.groups[self.partition], SessionId(0))
        self._stored += [(stored, target) for stored in reply.batches]
        if not reply.batches and begin < reply.end_offset:
            # Everything up to the end of the log has been truncated.
            self._skip(begin, reply.end_offset)
            return True
        return bool(reply.batches) or self._follow

    async def _find_start(self) -> None:
        """Resolve the start position: the stored cursor, or else `start`."""
        if self.cursor is not None:
            stored = await self._router.call(ops.CURSORS(name=self.queue), self._seconds)
            offsets = {row[0]: row[1] for row in stored["cursors"].get(self.cursor, ())}
            if self.partition in offsets:
                self._next = Offset(offsets[self.partition])
                return
        start = self._start
        if isinstance(start, dict):
            request = ops.OFFSETS_AT(name=self.queue, time=start["time"])
            reply = await self._router.call(request, self._seconds)
            _, offset, is_complete = reply["offsets"][self.partition]
            if not is_complete:
                self._gap = (
                    f"messages before offset {offset} of {self.queue!r}/{self.partition} are "
                    "no longer retained, and some may be newer than the start time; resume "
                    f"from {offset}"
                )
            self._next = Offset(offset)
        elif isinstance(start, int):
            self._next = Offset(start)
        else:
            self._gaps_allowed = start == "earliest"
            self._next = Offset(0) if self._gaps_allowed else LATEST

    def _skip(self, first: Offset, last: Offset) -> None:
        if not self._gaps_allowed:
            self._gap = (
                f"offsets {first} to {last - 1} of {self.queue!r}/{self.partition} are no "
                f"longer retained; resume from {last}"
            )
        self._next = last

    def _take(self, stored: reading.StoredBatch, target: Target) -> None:
        """Unpack the next batch, unless a gap before it must be reported first."""
        batch = Batch(bytes(stored.data))
        if (batch.header.queue, batch.header.partition) != (target.queue_id, self.partition):
            raise ProtocolError("a batch of another queue was read")
        assert self._next is not None
        end = Offset(stored.base_offset + batch.count)
        if stored.base_offset > self._next:
            self._skip(self._next, stored.base_offset)
            if self._gap:
                return
        self._stored.popleft()
        if end <= self._next:
            return
        source = Source(target, self._settler, batch, stored, 0, 0, self._next, end)
        self._times.saw(source.latest_us)
        messages = messages_of(source, self._kind)
        if self._open is not None:
            for message in messages:
                message.body = self._open(message.body)
        self._ready.extend(messages)
        self._next = end
        self._gaps_allowed = False

    async def _read(self, info: QueueInfo, offset: Offset) -> Batches:
        wait_us = int(WAIT_SECONDS * SECOND_US) if self._follow else 0
        return await fetch(self._router, info, self.partition, offset, self._seconds, wait_us)


async def fetch(
    router: Router,
    info: QueueInfo,
    partition: Partition,
    offset: Offset,
    seconds: float,
    wait_us: int = 0,
) -> Batches:
    """One READ from the partition's leader, retried for up to `seconds`. A slow download takes longer."""
    group = router.latest(info).groups[partition]

    async def attempt(deadline: RetryDeadline) -> Batches:
        connection = await router.to_leader(group, deadline.left())
        parts = reading.encode_read(Read(info.id, partition, offset, READ_BYTES, wait_us))
        frame = await connection.request(FrameKind.READ, parts, deadline.left(), is_patient=True)
        if frame.was_forwarded:
            router.find_leader_later(group)
            router.suspect_move(info.name, QUEUE_CACHE_US)
        return reading.decode_batches(frame.body)

    return await router.with_retries(attempt, seconds, group=group)
