"""Lists and searches a subscription's messages without delivering them, for the dashboard.

`message_walk` fetches the messages. This module adds what a web page needs: a choice of states, a
predicate, and limits. A search stops at a limit of messages, bytes or time, and says where to continue.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Container
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftq import AsyncClient
from raftq.base.limits import MIB, SECOND
from raftq.client.internal.client_state import adaptive_timeout, outside_of
from raftq.client.internal.message_copies import BaseMessage, detach
from raftq.client.internal.message_walk import (
    MessageStateRange,
    MessageWalker,
    StatePage,
    UnreadableMessages,
    WalkedMessage,
)
from raftq.errors import RaftqError

MAX_MESSAGES: Final = 50_000
MAX_BYTES: Final = 64 * MIB
PAGE_BYTES: Final = 4 * MIB
"""A page ends early once its bodies have this size."""
MAX_SECONDS: Final = 3.0
_REQUEST_SECONDS: Final = 5.0
_SLICE_MESSAGES: Final = 500
"""A search lets other tasks run after this many messages."""

WAITING: Final = ("ready", "delayed", "in_flight")
RETRYING: Final = "retrying"
"""In a choice of states, the waiting messages that have failed."""
FINISHED: Final = "finished"
"""Settled or discarded, and still in the log."""
"""The leader is too old to report states. Such messages pass every choice of states."""


class SearchPosition(NamedTuple):
    """A message's partition and offset."""

    partition: int
    offset: int


class PeekedMessage(NamedTuple):
    """A message with its state. `until` is when its delay or delivery ends, or 0."""

    message: BaseMessage
    state: str
    delivery_count: int
    until: float
    problem: str
    """Why the body cannot be decrypted, in which case it is empty."""
    is_retry: bool = False
    error: str = ""
    """The last error that a consumer has reported."""


@dataclass(slots=True)
class SearchPage:
    """The result of one search. `next` is None if it reached the end."""

    found: list[PeekedMessage] = field(default_factory=list)
    examined: int = 0
    unreadable: int = 0
    """Messages whose body could not be examined."""
    unavailable: list[int] = field(default_factory=list)
    """Partitions that were left out, because their leaders did not respond."""
    next: SearchPosition | None = None

    def is_full(self, limit: int) -> bool:
        size = sum(len(each.message.body) for each in self.found)
        return len(self.found) == limit or size >= PAGE_BYTES


class MessageBrowser:
    """Runs one search of one subscription's messages."""

    def __init__(self, client: AsyncClient, queue: str, subscription: str) -> None:
        self._client = client
        self._queue = queue
        self._subscription = subscription
        self._page = SearchPage()
        self._bytes = 0

    async def search(
        self,
        start: SearchPosition,
        *,
        last_partition: int,
        states: Container[str],
        matches: Callable[[PeekedMessage], Awaitable[bool]],
        limit: int,
    ) -> SearchPage:
        """Return up to `limit` matching messages, by partition and offset. Raises: RaftqError."""
        client, page = self._client, self._page
        seconds = adaptive_timeout(client, _REQUEST_SECONDS)
        walk = await MessageWalker.open_for_search(
            client, self._queue, subscription=self._subscription, request_seconds=seconds
        )
        now = outside_of(client).clock.monotonic
        deadline = now() + MAX_SECONDS * SECOND
        async with aclosing(self._scan(walk, start, last_partition, states)) as steps:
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
                    detach(peeked.message)
                    page.found.append(peeked)
                page.examined += 1
                page.unreadable += bool(peeked.problem)
        return page

    async def _scan(
        self, walk: MessageWalker, start: SearchPosition, last_partition: int, states: Container[str]
    ) -> AsyncGenerator[tuple[SearchPosition, PeekedMessage | None]]:
        """Yield each message, and between requests only the position, so that the search can stop there."""
        for partition in range(start.partition, min(last_partition + 1, walk.partitions)):
            offset = start.offset if partition == start.partition else 0
            has_more = True
            try:
                while has_more:
                    yield SearchPosition(partition, offset), None
                    rows, offset, has_more = await _rows_in(states, walk, partition, offset)
                    async with aclosing(self._read(walk, partition, rows)) as steps:
                        async for step in steps:
                            yield step
            except RaftqError as error:
                if not error.retriable:
                    raise
                self._page.unavailable.append(partition)

    async def _read(
        self, walk: MessageWalker, partition: int, rows: list[MessageStateRange]
    ) -> AsyncGenerator[tuple[SearchPosition, PeekedMessage | None]]:
        if not rows:
            return
        yield SearchPosition(partition, rows[0].start), None
        async with aclosing(walk.read_lazily(partition, rows)) as steps:
            async for step in steps:
                for count, found in enumerate(step.messages, 1):
                    if peeked := self._peek(found):
                        yield SearchPosition(partition, peeked.message.offset), peeked
                    if count % _SLICE_MESSAGES == 0:
                        await asyncio.sleep(0)
                # Counted last, so that every read makes progress.
                self._bytes += step.fetched_bytes
                if step.stop < rows[-1].stop:
                    yield SearchPosition(partition, step.stop), None

    def _peek(self, found: WalkedMessage | UnreadableMessages) -> PeekedMessage | None:
        """Return the message as the page shows it. Messages that cannot be decoded are only counted."""
        if isinstance(found, WalkedMessage):
            return _peeked(found, problem="")
        if found.without_body is not None:
            return _peeked(found.without_body, found.problem)
        self._page.unreadable += found.messages
        return None


async def _rows_in(states: Container[str], walk: MessageWalker, partition: int, start: int) -> StatePage:
    """Return one page of the offset ranges that are in one of `states`, from the offset `start` on."""
    page = await walk.states_from(partition, start)
    rows = [row for row in page.rows if _is_among(row, states)]
    if FINISHED in states:
        finished = await walk.finished_between(partition, range(start, page.stop), page.rows)
        rows += [row._replace(state=FINISHED) for row in finished]
    return page._replace(rows=sorted(rows))


def _peeked(found: WalkedMessage, problem: str) -> PeekedMessage:
    row = found.detail
    return PeekedMessage(
        message=found.message,
        state=row.state,
        delivery_count=row.delivery_count,
        until=row.until_us / SECOND,
        problem=problem,
        is_retry=_is_retry(row),
        error=row.error,
    )


def _is_retry(row: MessageStateRange) -> bool:
    return row.failures > 0 and row.state in WAITING


def _is_among(row: MessageStateRange, states: Container[str]) -> bool:
    return row.state in states or (_is_retry(row) and RETRYING in states)
