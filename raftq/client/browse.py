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

from raftq.client.client import AsyncClient
from raftq.client.encryption import Open
from raftq.client.held import (
    Detail,
    details_in,
    first_letters,
    take_below,
    take_stored,
    unpack,
    without,
)
from raftq.client.message import BaseMessage
from raftq.client.options import OFFSET_MAX
from raftq.client.ports import SECOND_US
from raftq.client.reading.absent import NO_OFFSETS, Absent
from raftq.client.reading.requests import QueueReads
from raftq.client.transport.queue_info import QueueInfo
from raftq.errors import AccessDenied, ProtocolError, RaftqError
from raftq.ids import Offset, Partition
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
                    wanted = [each for each in ranges if _is_among(each, states)]
                    async with aclosing(self._peek(info, Partition(partition), wanted)) as steps:
                        async for step in steps:
                            yield step
            except RaftqError as error:
                if not error.retriable:
                    raise
                self._page.unavailable.append(partition)

    async def _ranges(
        self, info: QueueInfo, partition: int, start: int
    ) -> tuple[list[Detail], int | None]:
        """The states from `start` on, without gaps, and where the next ones start."""
        try:
            held, stop, has_more = await self._held(info, partition, start)
        except ProtocolError:
            return [Detail(start, OFFSET_MAX, UNKNOWN)], None
        ranges = []
        for each in held:
            ranges += [Detail(start, each.start, FINISHED), each]
            start = each.stop
        ranges.append(Detail(start, stop, FINISHED))
        following = stop if has_more else None
        return [each for each in ranges if each.start < each.stop], following

    async def _held(
        self, info: QueueInfo, partition: int, start: int
    ) -> tuple[list[Detail], int, bool]:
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
            return [Detail(*row) for row in details["ranges"]], details["stop"], details["more"]
        request = ops.MESSAGE_STATES(
            name=name, subscription=subscription, partition=partition, start=start
        )
        reply = await self._router.call(request, self._seconds, group=group)
        return details_in(reply), reply["stop"], reply["more"]

    async def _peek(
        self, info: QueueInfo, partition: Partition, ranges: list[Detail]
    ) -> AsyncGenerator[tuple[Position, Peeked | None]]:
        """The messages of these ranges, by offset, with the dead letters that a read leaves out."""
        dead = deque(each for each in ranges if each.state == "dead")
        async with aclosing(self._read(info, partition, ranges)) as steps:
            async for position, peeked in steps:
                for missed in take_below(dead, position.offset):
                    async for step in self._letters(info, partition, missed):
                        yield step
                if peeked is not None:
                    take_below(dead, position.offset + 1)
                yield position, peeked
        for missed in dead:
            async for step in self._letters(info, partition, missed):
                yield step

    async def _letters(
        self, info: QueueInfo, partition: Partition, dead: Detail
    ) -> AsyncGenerator[tuple[Position, Peeked | None]]:
        """Those of a range's messages that are still dead letters, and can be decoded."""
        while dead.start < dead.stop:
            yield Position(partition, dead.start), None
            letters = await first_letters(
                self._router, self._queue, self._subscription, partition, dead, self._seconds
            )
            if not letters:
                return
            for stored, part in letters:
                [(_, messages)] = unpack(self._client, info, stored, [part])
                for message in messages or ():
                    yield Position(partition, part.start), self._peeked(message, part)
                self._bytes += len(stored.data)
                dead = dead._replace(start=part.stop)

    async def _read(
        self, info: QueueInfo, partition: Partition, ranges: Iterable[Detail]
    ) -> AsyncGenerator[tuple[Position, Peeked | None]]:
        pending, reads = deque(ranges), QueueReads(self._router, info, self._seconds)
        if any(each.state == FINISHED for each in pending):
            pending = deque(without(Absent(await reads.skipped(partition)), pending))
        while pending:
            offset = Offset(pending[0].start)
            yield Position(partition, offset), None
            reply = await reads.raw_read(partition, offset)
            if not reply.batches:
                return
            absent = Absent.of_reply(reply, NO_OFFSETS)  # `pending` has no skipped offsets.
            for stored in reply.batches:
                parts = take_stored(pending, stored, absent)
                for count, peeked in enumerate(self._unpack(info, stored, parts), 1):
                    yield Position(partition, peeked.message.offset), peeked
                    if count % _SLICE_MESSAGES == 0:
                        await asyncio.sleep(0)
            if pending:
                take_below(pending, absent.offsets().first_from(pending[0].start))
            # Counted last, so that every read makes progress.
            self._bytes += sum(len(stored.data) for stored in reply.batches)
            await asyncio.sleep(0)

    def _unpack(
        self, info: QueueInfo, stored: StoredBatch, parts: list[Detail]
    ) -> Iterator[Peeked]:
        for part, messages in unpack(self._client, info, stored, parts):
            if messages is None:
                self._page.unreadable += part.stop - part.start
                continue
            for message in messages:
                yield self._peeked(message, part)

    def _peeked(self, message: BaseMessage, part: Detail) -> Peeked:
        problem = self._decrypt(message)
        until = part.until_us / SECOND_US
        return Peeked(
            message, part.state, part.delivery_count, until, problem, _is_retry(part), part.error
        )

    def _decrypt(self, message: BaseMessage) -> str:
        if self._open is not None:
            try:
                message.body = self._open(message.body)
            except (AccessDenied, ProtocolError) as error:
                message.body = b""
                return str(error)
        return ""


def _is_retry(row: Detail) -> bool:
    return row.failures > 0 and row.state in WAITING


def _is_among(row: Detail, states: Container[str]) -> bool:
    return row.state in states or row.state == UNKNOWN or (_is_retry(row) and RETRYING in states)
