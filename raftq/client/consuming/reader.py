"""The reader: replays the messages of all partitions or of one, without consuming them.

Rules:

1. Opening fixes the queue and the position in each partition. One that is added later is read whole.
2. A gap is never skipped silently. Reading offsets that are no longer retained raises
   OffsetOutOfRange, which names them, and the next read continues after the gap. Offsets that
   retention by key (`keep_last`) or `delete_key` has removed are no gap. A position in history that a restore,
   a promotion or a recovery has lost is raised in the same way.
3. With `follow=False`, each loop is a *pass*. It fetches the end offsets first, and then reads the
   partitions up to them in ascending order, which is the direction in which added partitions move keys.
   A partition's end moves on whenever the pass meets removed offsets there (`reading/catch_up.py`).
4. A cursor is a position that the cluster stores: after the last message yielded before `commit`.
   It does not delay retention, so messages removed meanwhile are a gap.
5. Without a `start`, a queue that is no log is read from offset 0. It stores settled messages only for a while,
   so a reader from "earliest" would take whatever is left for the whole.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from operator import index
from types import TracebackType
from typing import Any, Final, Generic, Literal, Self

from raftq.base.bare_offsets import only_partition
from raftq.base.ids import PartitionNumber
from raftq.base.task_groups import cancel_all, finish_all, together
from raftq.base.text.plurals import counted
from raftq.base.wire.control import check_cursor
from raftq.client.consuming.reconnect import Reconnector
from raftq.client.message import AnyMessage
from raftq.client.options import Start, read_start
from raftq.client.ports import SECOND_US
from raftq.client.reading.partition import PartitionReader, ReaderStart, UnpackSettings
from raftq.client.reading.requests import QueueReads
from raftq.client.transport.routing import Router
from raftq.errors import InvalidArgument, QueueNotFound, RaftqError

WAIT_SECONDS: Final = 2.0
"""Shorter than the timeout of one request, so that a long poll is never mistaken for an unresponsive node."""
GROWTH_POLL_SECONDS: Final = 2.0


class Reader(Generic[AnyMessage]):
    """An iterator over a queue's stored messages; see `AsyncClient.reader`.

    Iteration raises `OffsetOutOfRange` if the position is outside the retained log, and
    `QueueNotFound` if the queue does not exist or was created again. Entering the block opens the
    reader, and leaves any error to iteration. Leaving it closes the reader, and does not commit.
    """

    def __init__(
        self,
        router: Router,
        queue: str,
        unpacking: UnpackSettings[AnyMessage],
        *,
        partition: int | Literal["all"] | None,
        start: Start | None,
        cursor: str | None,
        follow: bool,
        reconnect: bool,
        seconds: float,
    ) -> None:
        self.queue = queue
        self.partition = _read_partition(partition)
        self._only = self.partition if isinstance(self.partition, int) else None
        """The one partition that it reads, or None if it reads all."""
        self.cursor = None if cursor is None else check_cursor(cursor)
        self._start = read_start("earliest" if start is None else start)
        self._has_default_start = start is None
        self._has_bare_offset = partition is None and isinstance(self._start, int)
        if partition == "all" and isinstance(self._start, int) and self._start:
            raise InvalidArgument(
                "an offset belongs to one partition; with partition='all', start must be 'earliest', 'latest' or a time"
            )
        self.starts_latest = self._start == "latest"
        self._router = router
        self._unpacking = unpacking
        self._follow = follow
        self._seconds = seconds
        self._wait_us = int(min(WAIT_SECONDS, seconds / 2) * SECOND_US)
        self._reconnect = Reconnector(router.outside, queue, enabled=reconnect)
        self._reads: QueueReads | None = None  # Sends the queue's requests; None until it is open.
        self._partitions: dict[int, PartitionReader[AnyMessage]] = {}
        self._committed: dict[int, int] = {}
        self._turns: deque[PartitionReader[AnyMessage]] = deque()
        """The partitions that are left in this pass; with `follow`, those that may have messages."""
        self._ready: deque[AnyMessage] = deque()
        """The unpacked messages of the partition that is being read."""
        self._is_in_pass = False
        self._is_closed = False
        self._opening, self._fetching = asyncio.Lock(), asyncio.Lock()
        self._polls: dict[int | None, asyncio.Task[None]] = {}
        """While following all: the request for each partition, and under None that for new ones."""
        self._poll_ended = asyncio.Event()
        self._waits: dict[asyncio.Timeout, asyncio.AbstractEventLoop] = {}

    @property
    def next_offset(self) -> int | None:
        """The offset at which the next read begins. None until it is open, and with `partition="all"`.

        Raises:
            InvalidArgument: The queue has several partitions, and the reader names none. Use `positions`.
        """
        positions = self.positions
        if self.partition is None:
            remedy = "use the reader's positions, or open it with partition=N"
            return positions.get(only_partition(self.queue, len(positions), remedy))
        return None if self.partition == "all" else positions.get(self.partition)

    @property
    def positions(self) -> dict[int, int]:
        """By partition, the offset at which the next read begins. Empty until it is open."""
        return {number: each.position for number, each in self._partitions.items()}

    # --- Opening and closing -----------------------------------------------------------------

    async def open(self) -> Self:
        """Fix the start position now, and return the reader. Otherwise the first read does.

        Raises:
            QueueNotFound: The queue does not exist.
            InvalidArgument: It has no such partition, or it has several and `start` is an offset without one.
        """
        await self._until_closed(self._open)
        return self

    async def __aenter__(self) -> Self:
        with suppress(RaftqError):
            await self._open(hides_error=True)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """End the iteration, also one that waits in another task or thread. `commit` still works."""
        self._is_closed, self._reconnect.enabled = True, False
        self._ready = deque()
        for partition in self._partitions.values():
            partition.drop_spool()  # Frees what it has fetched ahead in a pass.
        for wait, loop in list(self._waits.items()):
            loop.call_soon_threadsafe(self._interrupt, wait)
        for poll in list(self._polls.values()):
            if not poll.done():
                poll.get_loop().call_soon_threadsafe(poll.cancel)

    def _interrupt(self, wait: asyncio.Timeout) -> None:
        if self._waits.pop(wait, None):
            wait.reschedule(0)

    async def _until_closed(self, work: Callable[[], Awaitable[object]]) -> None:
        wait = asyncio.timeout(None)
        try:
            async with wait:
                self._waits[wait] = asyncio.get_running_loop()
                if not self._is_closed:
                    await self._reconnect.run(work)
        except RaftqError as error:
            # `close` ends the retries at once, but interrupts the wait only in the loop's next iteration.
            if not (self._is_closed and error.retriable):
                raise
        except TimeoutError:
            if not wait.expired():
                raise
        finally:
            self._waits.pop(wait, None)

    async def _open(self, *, hides_error: bool = False) -> QueueReads:
        if self._reads is not None:
            return self._reads
        began = self._router.outside.clock.wall()
        async with self._opening:
            try:
                self._reads = self._reads or await self._find_queue()
            except RaftqError as error:
                # The caller thinks the reader is open, so resolving "latest" later would skip messages.
                is_hidden = hides_error or (self._reconnect.enabled and error.retriable)
                if is_hidden and self._start == "latest":
                    is_missing = isinstance(error, (QueueNotFound, InvalidArgument))
                    self._start = 0 if is_missing else {"time": began}
                raise
        return self._reads

    async def _find_queue(self) -> QueueReads:
        router, number = self._router, self._only
        look_up = router.current_queue if number is None else router.recent_queue
        reads = QueueReads(router, await look_up(self.queue, self._seconds), self._seconds)
        if number is not None and number >= len(reads.info.groups):
            await reads.refresh()
            if number >= (count := len(reads.info.groups)):
                raise InvalidArgument(
                    f"{self.queue!r} has {counted(count, 'partition')}; there is no partition {number}"
                )
        if self._has_bare_offset:
            only_partition(self.queue, len(reads.info.groups))
        starts_at_zero = self._has_default_start and not reads.info.is_log  # See rule 5.
        await self._add_partitions(reads, 0 if starts_at_zero else self._start)
        return reads

    async def _add_partitions(self, reads: QueueReads, start: str | int | dict[str, int]) -> None:
        """Begin in the partitions that have no position yet: at the cursor, or else at `start`."""
        wanted = range(len(reads.info.groups)) if self._only is None else [self._only]
        numbers = [PartitionNumber(each) for each in wanted if each not in self._partitions]
        stored = (await reads.cursor(self.cursor)).offsets if numbers and self.cursor else {}
        if stored and self._only is None and (self.starts_latest or start == "earliest"):
            start = 0  # A commit covers every partition, so the others were added since.
        found = {number: ReaderStart(offset) for number, offset in stored.items()}
        if missing := [each for each in numbers if each not in stored]:
            found.update(zip(missing, await _beginnings(reads, missing, start), strict=True))
        added = [PartitionReader(reads, each, found[each], self._unpacking) for each in numbers]
        # A new dict, because other threads may be reading `positions`.
        self._partitions = self._partitions | {each.number: each for each in added}
        if self._follow:
            self._turns += added

    async def _add_new_partitions(self, reads: QueueReads) -> None:
        await self._add_partitions(reads, 0)

    async def _poll_growth(self, reads: QueueReads) -> None:
        """Look for added partitions. An outage of the metadata group only delays that, and stops no other poll."""
        await asyncio.sleep(GROWTH_POLL_SECONDS)
        try:
            await reads.refresh()
        except RaftqError as error:
            if not error.retriable:
                raise
        await self._add_new_partitions(reads)

    async def commit(self) -> None:
        """Store the position after the last yielded message of each partition in the cursor.

        A cursor only moves forward. `AsyncClient.drop_cursor` resets it.

        Raises:
            InvalidArgument: The reader has no cursor.
            QueueNotFound: The queue was deleted, even if another now has its name.
        """
        if self.cursor is None:
            raise InvalidArgument("this reader has no cursor; open it with cursor='NAME'")
        reads, cursor = await self._reconnect.run(self._open), self.cursor
        positions = self.positions
        idle = [number for number, at in positions.items() if self._committed.get(number) == at]

        async def store(number: int) -> None:
            reads_all = self._only is None and number == 0
            await self._partitions[number].commit(cursor, positions[number], reads_all=reads_all)
            self._committed[number] = positions[number]

        async def store_if_dropped() -> None:
            """One read replaces a log entry for each partition that has not moved."""
            stored = await reads.cursor(cursor)
            behind = [each for each in idle if stored.offsets.get(each, -1) < positions[each]]
            # A commit to partition 0 records that this reader reads all.
            if not stored.reads_all and 0 in idle and 0 not in behind:
                behind.append(0)
            await finish_all(map(store, behind))

        skipped = set(idle) if self._only is None else set()
        steps: list[Callable[[], Awaitable[None]]] = [store_if_dropped] if skipped else []
        steps += [partial(store, each) for each in positions if each not in skipped]
        await finish_all(map(self._reconnect.run, steps))

    # --- Iterating ---------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        if not self._follow:
            self._end_pass()
        return self

    async def __anext__(self) -> AnyMessage:
        while True:
            try:
                if self._ready:
                    return self._ready.popleft()
            except IndexError:
                pass  # Another thread has just taken the last one.
            if self._is_closed:
                raise StopAsyncIteration
            if self._unpack():
                continue
            if self._is_in_pass and not self._turns:
                self._end_pass()
                raise StopAsyncIteration
            await self._until_closed(self._fetch)

    def take_ready(self) -> AnyMessage | None:
        """Internal: the next message, if it needs no work on the event loop. Thread-safe."""
        try:
            return self._ready.popleft()
        except IndexError:
            return None

    def put_back(self, message: AnyMessage) -> None:
        """Internal: the application did not get this message, so it is the next one again."""
        partition = self._partitions[message.partition]
        partition.ready.appendleft(message)
        if self._follow or self._is_in_pass:
            self._turns.appendleft(partition)

    def _end_pass(self) -> None:
        self._is_in_pass, self._ready = False, deque()
        self._turns.clear()

    def _unpack(self) -> bool:
        """Whether a message is ready without a request."""
        while self._turns:
            partition = self._turns[0]
            if partition.unpack():
                self._ready = partition.ready
                return True
            if not self._follow and partition.position < partition.end:
                break
            self._turns.popleft()
        return False

    async def _fetch(self) -> None:
        """Take the next step that needs the cluster, or wait while another caller does."""
        async with self._fetching:
            is_new = self._reads is None
            reads = await self._open()
            if self._is_closed or self._unpack():
                return
            if not (self._follow or self._is_in_pass):
                if self._only is None and not is_new:
                    await reads.refresh()
                    await self._add_new_partitions(reads)
                await together(each.find_end() for each in self._partitions.values())
                self._is_in_pass, self._turns = True, deque(self._partitions.values())
            elif not self._follow:
                if self._turns:
                    await self._turns[0].fetch(wait_us=self._wait_us)
            elif self._only is None:
                await self._poll_all(reads)
            else:
                await self._poll(self._partitions[self._only])

    async def _poll(self, partition: PartitionReader[AnyMessage]) -> None:
        await partition.fetch(wait_us=self._wait_us, share=len(self._partitions))
        self._turns.append(partition)

    async def _poll_all(self, reads: QueueReads) -> None:
        """Wait for the first response. The other requests go on, and only this call renews them."""
        polls, router = self._polls, self._router
        if router.is_closed:
            raise router.closed_error()
        for poll in [polls.pop(key) for key, poll in list(polls.items()) if poll.done()]:
            if not poll.cancelled() and (error := poll.exception()):
                # The others would report the same outage, perhaps after its end.
                self._polls = {}
                await cancel_all(polls.values())
                raise error
        for number, partition in self._partitions.items():
            if number not in polls:
                polls[number] = self._begin(self._poll(partition))
        if None not in polls:
            polls[None] = self._begin(self._poll_growth(reads))
        self._poll_ended.clear()
        await self._poll_ended.wait()

    def _begin(self, request: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        poll = self._router.in_background(request)
        poll.add_done_callback(lambda _: self._poll_ended.set())
        return poll


async def _beginnings(
    reads: QueueReads, numbers: list[PartitionNumber], start: str | int | dict[str, int]
) -> list[ReaderStart]:
    if isinstance(start, dict):
        rows = await reads.offsets_at(start["time"])
        return [ReaderStart(*rows[number][1:]) for number in numbers]
    if start == "latest":
        # `held` returns a partition's retained offsets.
        return [ReaderStart(each.stop) for each in await together(map(reads.held, numbers))]
    return [ReaderStart(start if isinstance(start, int) else None)] * len(numbers)


def _read_partition(partition: int | Literal["all"] | None) -> int | Literal["all"] | None:
    if partition is None or partition == "all":
        return partition
    with suppress(TypeError):
        if (number := index(partition)) >= 0:
            return number
    raise InvalidArgument(f"partition must be a number from 0, or 'all', not {partition!r:.100}")
