"""Lists and searches a subscription's messages without delivering them.

The leader names the offsets in each state, and their batches are read from the log. A search stops
at a limit of messages, bytes or time, and says where to continue.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Iterable, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq.batch import Batch, read_header
from raftq.client.client import AsyncClient
from raftq.client.encryption import Open
from raftq.client.message import BaseMessage, Source, Target, messages_of
from raftq.client.options import OFFSET_MAX
from raftq.client.ports import SECOND_US
from raftq.client.reading.absent import NO_OFFSETS, Absent
from raftq.client.reading.requests import QueueReads
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import AccessDenied, ProtocolError, RaftqError
from raftq.ids import Offset, Partition, SessionId
from raftq.limits import MIB
from raftq.wire import operations as ops
from raftq.wire.reading import StoredBatch

MAX_MESSAGES: Final = 50_000
MAX_BYTES: Final = 64 * MIB
PAGE_BYTES: Final = 4 * MIB
"""A page ends early once its bodies have this size."""
MAX_SECONDS: Final = 3.0
_REQUEST_SECONDS: Final = 5.0
_SLICE_MESSAGES: Final = 500

WAITING: Final = ("ready", "delayed", "in_flight")
RETRYING: Final = "retrying"
"""In a choice of states, the waiting messages that have failed."""
FINISHED: Final = "finished"
"""Settled or discarded, and still in the log."""
UNKNOWN: Final = "unknown"
"""The leader is too old to report states. Such messages pass every choice of states."""


class Position(NamedTuple):
    """A message's place in its queue."""

    partition: int
    offset: int


class _Range(NamedTuple):
    start: int
    stop: int
    state: str
    delivery_count: int = 0
    failures: int = 0
    until_us: int = 0
    reason: str = ""
    error: str = ""

    @property
    def is_retry(self) -> bool:
        return self.failures > 0 and self.state in WAITING

    def is_among(self, states: Container[str]) -> bool:
        return (
            self.state in states or self.state == UNKNOWN or (self.is_retry and RETRYING in states)
        )


class Peeked(NamedTuple):
    """A message with its state. `until` is when its delay or delivery ends, or 0."""

    message: BaseMessage
    state: str
    delivery_count: int
    until: float
    problem: str
    """Why the body cannot be decrypted, in which case it is empty."""
    is_retry: bool = False
    error: str = ""
    """The last one that a consumer has reported."""


@dataclass(slots=True)
class Page:
    """The result of one search. `next` is None if it reached the end."""

    found: list[Peeked] = field(default_factory=list)
    examined: int = 0
    unreadable: int = 0
    """Messages whose body could not be examined."""
    unavailable: list[int] = field(default_factory=list)
    """Partitions that were skipped."""
    next: Position | None = None

    def is_full(self, limit: int) -> bool:
        size = sum(len(each.message.body) for each in self.found)
        return len(self.found) == limit or size >= PAGE_BYTES


class Browser:
    """One search of one subscription."""

    def __init__(self, client: AsyncClient, queue: str, subscription: str) -> None:
        self._client = client
        self._router = client._router  # noqa: SLF001 - a part of the client, outside its public API.
        self._queue = queue
        self._subscription = subscription
        self._open: Open | None = None
        self._page = Page()
        self._bytes = 0

    async def search(
        self,
        start: Position,
        *,
        last_partition: int,
        states: Container[str],
        matches: Callable[[Peeked], Awaitable[bool]],
        limit: int,
    ) -> Page:
        """Up to `limit` matching messages, by partition and offset. Raises: RaftqError."""
        router, page = self._router, self._page
        info = await router.queue(self._queue, self._seconds, refresh=True)
        if router.keyring.may_decrypt(info):
            self._open = await router.keyring.opener(
                info, lambda request: router.call(request, self._seconds)
            )
        now = router.outside.clock.monotonic
        deadline = now() + MAX_SECONDS * SECOND_US
        async with aclosing(self._scan(info, start, last_partition, states)) as steps:
            async for position, peeked in steps:
                is_spent = page.examined >= MAX_MESSAGES or self._bytes >= MAX_BYTES
                if position > start and (is_spent or now() >= deadline):
                    page.next = position
                    break
                if peeked is None:
                    continue
                if await matches(peeked):
                    if page.is_full(limit):
                        page.next = position
                        break
                    page.found.append(peeked)
                page.examined += 1
                page.unreadable += bool(peeked.problem)
        return page

    @property
    def _seconds(self) -> float:
        return self._router.allow(_REQUEST_SECONDS)

    async def _scan(
        self, info: QueueInfo, start: Position, last_partition: int, states: Container[str]
    ) -> AsyncGenerator[tuple[Position, Peeked | None]]:
        """Each message, and before each request the position alone."""
        for partition in range(start.partition, min(last_partition + 1, len(info.groups))):
            offset: int | None = start.offset if partition == start.partition else 0
            try:
                while offset is not None:
                    yield Position(partition, offset), None
                    ranges, offset = await self._ranges(info, partition, offset)
                    wanted = [each for each in ranges if each.is_among(states)]
                    async with aclosing(self._read(info, Partition(partition), wanted)) as steps:
                        async for step in steps:
                            yield step
            except RaftqError as error:
                if not error.retriable:
                    raise
                self._page.unavailable.append(partition)

    async def _ranges(
        self, info: QueueInfo, partition: int, start: int
    ) -> tuple[list[_Range], int | None]:
        """The states from `start` on, without gaps, and where the next ones start."""
        try:
            held, stop, has_more = await self._held(info, partition, start)
        except ProtocolError:
            return [_Range(start, OFFSET_MAX, UNKNOWN)], None
        ranges = []
        for each in held:
            ranges += [_Range(start, each.start, FINISHED), each]
            start = each.stop
        ranges.append(_Range(start, stop, FINISHED))
        following = stop if has_more else None
        return [each for each in ranges if each.start < each.stop], following

    async def _held(
        self, info: QueueInfo, partition: int, start: int
    ) -> tuple[list[_Range], int, bool]:
        """One page of held messages, its end, and whether more follow. Raises: ProtocolError from an old leader."""
        group, name, subscription = info.groups[partition], self._queue, self._subscription
        with suppress(ProtocolError):
            details = await self._router.call(
                ops.MESSAGE_DETAILS(
                    name=name, subscription=subscription, partition=partition, start=start
                ),
                self._seconds,
                group=group,
            )
            return [_Range(*row) for row in details["ranges"]], details["stop"], details["more"]
        # A leader of 0.6.0 reports no errors, and does not tell failures from other deliveries.
        request = ops.MESSAGE_STATES(
            name=name, subscription=subscription, partition=partition, start=start
        )
        reply = await self._router.call(request, self._seconds, group=group)
        held = [
            _Range(low, high, state, count, failures=count - (state == "in_flight"), until_us=until)
            for low, high, state, count, until in reply["ranges"]
        ]
        return held, reply["stop"], reply["more"]

    async def _read(
        self, info: QueueInfo, partition: Partition, ranges: Iterable[_Range]
    ) -> AsyncGenerator[tuple[Position, Peeked | None]]:
        pending, reads = deque(ranges), QueueReads(self._router, info, self._seconds)
        if any(each.state == FINISHED for each in pending):
            pending = deque(_without(Absent(await reads.skipped(partition)), pending))
        while pending:
            offset = Offset(pending[0].start)
            yield Position(partition, offset), None
            reply = await reads.raw_read(partition, offset)
            if not reply.batches:
                return
            absent = Absent.of_reply(reply, NO_OFFSETS)  # `pending` has no skipped offsets.
            for stored in reply.batches:
                parts = _take(pending, stored.base_offset + read_header(stored.data).count)
                parts = list(_without(absent, parts))
                for count, peeked in enumerate(self._unpack(info, stored, parts), 1):
                    yield Position(partition, peeked.message.offset), peeked
                    if count % _SLICE_MESSAGES == 0:
                        await asyncio.sleep(0)
            if pending:
                _take(pending, absent.offsets().first_from(pending[0].start))
            # Counted last, so that every read makes progress.
            self._bytes += sum(len(stored.data) for stored in reply.batches)
            await asyncio.sleep(0)

    def _unpack(
        self, info: QueueInfo, stored: StoredBatch, parts: list[_Range]
    ) -> Iterator[Peeked]:
        target = Target(self._queue, info.id, "", info.groups[stored.partition], SessionId(0))
        batch = None
        for part in parts:
            start, stop = Offset(max(part.start, stored.base_offset)), Offset(part.stop)
            if start >= stop:
                continue
            try:
                batch = batch or Batch(bytes(stored.data))
                source = Source(target, self._client, batch, stored, 0, 0, start, stop)
                messages = messages_of(source, BaseMessage)
                source.headers(start)
            except ProtocolError:
                self._page.unreadable += stop - start
                continue
            for message in messages:
                problem = self._decrypt(message)
                until = part.until_us / SECOND_US
                yield Peeked(
                    message,
                    part.state,
                    part.delivery_count,
                    until,
                    problem,
                    part.is_retry,
                    part.error,
                )

    def _decrypt(self, message: BaseMessage) -> str:
        if self._open is not None:
            try:
                message.body = self._open(message.body)
            except (AccessDenied, ProtocolError) as error:
                message.body = b""
                return str(error)
        return ""


def _without(absent: Absent, ranges: Iterable[_Range]) -> Iterator[_Range]:
    for each in ranges:
        for part in absent.around(range(each.start, each.stop)):
            yield each._replace(start=part.start, stop=part.stop)


def _take(pending: deque[_Range], end: int) -> list[_Range]:
    """Remove and return what lies below the offset `end`."""
    taken = []
    while pending and pending[0].start < end:
        first = pending.popleft()
        if first.stop > end:
            pending.appendleft(first._replace(start=end))
        taken.append(first._replace(stop=min(first.stop, end)))
    return taken
