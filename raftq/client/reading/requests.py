"""The requests of readers. Each is for one queue, and never reaches another of the same name."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from raftq.client.compat import older_nodes
from raftq.client.encryption import Open
from raftq.client.options import OFFSET_MAX
from raftq.client.reading.skipped import NOTHING_SKIPPED, Skipped
from raftq.client.transport.paging import fetch_pages
from raftq.client.transport.queue_info import QueueInfo
from raftq.client.transport.retry import RetryDeadline
from raftq.client.transport.routing import QUEUE_CACHE_US, Router
from raftq.errors import Busy, InvalidArgument, ProtocolError, QueueNotFound
from raftq.ids import Offset, Partition
from raftq.wire import frames, handshake, reading
from raftq.wire import operations as ops
from raftq.wire.frames import FrameKind
from raftq.wire.reading import LATEST, Batches, Read

Result = TypeVar("Result")

READ_BYTES: Final = 1024 * 1024
_BUFFER_BYTES: Final = 16 * READ_BYTES
"""For all partitions that are read at once. Each gets at least one batch."""
_CACHED_QUEUES: Final = 256
"""A client remembers the skipped offsets of this many queues."""


class Cursor(NamedTuple):
    """A cursor as the cluster stores it."""

    offsets: dict[int, int]
    """By partition."""
    reads_all: bool


class QueueReads:
    """Requests for the queue `info`. Each is retried for `seconds`; a slow download takes longer."""

    def __init__(self, router: Router, info: QueueInfo, seconds: float) -> None:
        self.info = info
        self._router = router
        self._seconds = seconds

    async def refresh(self) -> None:
        """Learn of every partition that was added before this call. Raises: QueueNotFound."""
        info = await self._router.current_queue(self.info.name, self._seconds)
        if info.id != self.info.id:
            raise QueueNotFound(f"queue {info.name!r} was deleted and recreated")
        if len(info.groups) >= len(self.info.groups):  # Concurrent calls end in any order.
            self.info = info

    async def read(
        self,
        partition: Partition,
        offset: Offset,
        *,
        wait_us: int = 0,
        share: int = 1,
        deadline: RetryDeadline | None = None,
    ) -> Batches:
        """One READ from the partition's leader, as one of `share` that run at once."""
        max_bytes = min(READ_BYTES, _BUFFER_BYTES // share)
        router, info = self._router, self.info
        group = router.latest(info).groups[partition]
        parts = reading.encode_read(Read(info.id, partition, offset, max_bytes, wait_us))

        async def attempt(deadline: RetryDeadline) -> Batches:
            leader = await router.to_leader(group, deadline.left())
            frame = await leader.request(FrameKind.READ, parts, deadline.left(), is_patient=True)
            if frame.was_forwarded:
                router.find_leader_later(group)
                router.suspect_move(info.name, QUEUE_CACHE_US)
            known = self._known_skipped()
            if frame.flags & frames.NOTHING_SKIPPED:
                known[partition] = []
            elif not frame.was_forwarded and known.get(partition) == []:
                # The leader no longer says so. A new queue can become a standby, and be promoted.
                del known[partition]
            return reading.decode_batches(frame.body)

        return await self._once_open(
            partial(router.with_retries, attempt, self._seconds, group=group, deadline=deadline)
        )

    def deadline(self) -> RetryDeadline:
        return self._router.deadline(self._seconds)

    def in_background(self, request: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._router.in_background(request)

    async def held(self, partition: Partition) -> range:
        """The readable offsets. They end after every message acknowledged before this call."""
        reply = await self.read(partition, LATEST)
        return range(reply.first_offset, reply.end_offset)

    async def opener(self) -> Open | None:
        """The function that decrypts bodies, if any may be encrypted."""
        keyring = self._router.keyring
        return (
            await keyring.opener(self.info, self._call) if keyring.may_decrypt(self.info) else None
        )

    async def unsettled(self, partition: Partition, start: int) -> ops.Unsettled:
        """This goes by name, so the response counts only once a later `held` has succeeded."""
        request = ops.UNSETTLED(name=self.info.name, partition=partition, start=start)
        group = self._router.latest(self.info).groups[partition]
        return await self._once_open(
            partial(self._router.call, request, self._seconds, group=group)
        )

    async def skipped(self, partition: Partition) -> Skipped:
        """The offsets that promotions have skipped. A client asks once, unless a READ says there are none.

        An older node reports none. That is not kept, since the node may be upgraded, so call this for each READ.
        """
        ranges = self._known_skipped().get(partition)
        if ranges is None:
            ranges = await self._ask_skipped(partition)
        return Skipped(ranges) if ranges else NOTHING_SKIPPED

    async def _ask_skipped(self, partition: Partition) -> list[tuple[int, int]]:
        if self.has_older_leader(partition):
            return []
        group = self._router.latest(self.info).groups[partition]
        request = ops.SKIPPED_OFFSETS(name=self.info.name, id=self.info.id, partition=partition)
        try:
            reply = await self._once_open(
                partial(self._router.call, request, self._seconds, group=group)
            )
        except ProtocolError as error:
            if not older_nodes.lacks_operation(error):
                raise
            return []
        ranges = [(start, stop) for start, stop in reply["ranges"]]
        self._known_skipped()[partition] = ranges
        return ranges

    def has_older_leader(self, partition: Partition) -> bool:
        """Whether the leader is known to have neither `skipped_offsets` nor `reads_all`, which came together."""
        leader = self._router.open_to(self._router.latest(self.info).groups[partition])
        return leader is not None and handshake.SKIPPED not in leader.features

    def _known_skipped(self) -> dict[int, list[tuple[int, int]]]:
        """The client's cache for this queue, by partition."""
        by_queue = self._router.skipped_ranges
        if self.info.id not in by_queue and len(by_queue) >= _CACHED_QUEUES:
            del by_queue[next(iter(by_queue))]
        return by_queue.setdefault(self.info.id, {})

    async def key_page(self, partition: Partition, request: ops.Call[ops.KeyPage]) -> ops.KeyPage:
        group = self._router.latest(self.info).groups[partition]
        return await self._once_open(
            partial(self._router.call, request, self._seconds, group=group, is_patient=True)
        )

    async def ready(self, subscription: str, partition: Partition) -> list[range]:
        """The offsets of the ready messages. This goes by name."""
        found: list[range] = []
        page: ops.MessageStates = {"ranges": [], "stop": 0, "more": True}
        while page["more"]:
            page = await self._states(subscription, partition, page["stop"], skipping=False)
            found += [range(row[0], row[1]) for row in page["ranges"] if row[2] == "ready"]
        return found

    async def may_skip(self, subscription: str, partition: Partition) -> bool:
        """Take or renew the lease for skipping a backlog. This goes by name."""
        reply = await self._states(subscription, partition, OFFSET_MAX, skipping=True)
        return reply.get("may_skip", False)

    async def _states(
        self, subscription: str, partition: Partition, start: int, *, skipping: bool
    ) -> ops.MessageStates:
        """Raises: InvalidArgument or ProtocolError if the node is too old for `skipping`."""
        request = ops.MESSAGE_STATES(
            name=self.info.name,
            subscription=subscription,
            partition=partition,
            start=start,
            skipping=skipping,
        )
        group = self._router.latest(self.info).groups[partition]
        return await self._router.call(request, self._seconds, group=group)

    async def offsets_at(self, time_us: int) -> list[ops.FoundOffset]:
        return (await self._pinned(ops.OFFSETS_AT(name=self.info.name, time=time_us)))["offsets"]

    async def cursors(self) -> dict[str, Cursor]:
        """The queue's cursors, by name."""
        found: dict[str, Cursor] = {}
        pages = await fetch_pages(self._pinned, ops.CURSORS(name=self.info.name))
        reading_all = {name for page in pages for name in page.get("reading_all", ())}
        for page in pages:
            for name, rows in page["cursors"].items():
                cursor = found.setdefault(name, Cursor({}, reads_all=name in reading_all))
                cursor.offsets.update((row[0], row[1]) for row in rows)
        return found

    async def cursor(self, name: str) -> Cursor:
        """One that does not exist has no offsets."""
        return (await self.cursors()).get(name, Cursor({}, reads_all=False))

    async def commit(
        self, cursor: str, partition: Partition, offset: int, *, reads_all: bool = False
    ) -> None:
        """`reads_all`, in partition 0, records that the reader reads all. An older node records nothing."""
        request = ops.COMMIT_CURSOR(
            name=self.info.name, partition=partition, cursor=cursor, offset=offset
        )
        if reads_all and not self.has_older_leader(partition):
            try:
                await self._pinned(ops.Call[ops.Empty](request, reads_all=True))
                return
            except InvalidArgument as error:
                if not older_nodes.lacks_field(error, "reads_all"):
                    raise
        await self._pinned(request)

    async def _call(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        return await self._router.call(request, self._seconds)

    async def _pinned(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Send a request with the fields of `ops.KnownQueue`."""
        pinned = ops.Call[ops.Reply](request, id=self.info.id, partitions=len(self.info.groups))
        try:
            return await self._once_open(lambda: self._call(pinned))
        except InvalidArgument as error:
            # Sending it again without the pin would not help with another field, and the refresh
            # would make a commit wait for the metadata group.
            if not older_nodes.lacks_field(error) or older_nodes.lacks_field(error, "reads_all"):
                raise
        await self.refresh()
        return await self._call(request)

    async def _once_open(self, request: Callable[[], Awaitable[Result]]) -> Result:
        """Nodes also report a new partition as missing, until they have heard of it and opened it."""
        deadline = self._router.deadline(self._seconds)
        while True:
            try:
                return await request()
            except QueueNotFound as error:
                self._router.forget(self.info.name)
                if " has moved to " in str(error):
                    raise
                await self.refresh()
                await deadline.after(Busy(str(error)))
