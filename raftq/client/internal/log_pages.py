"""Reads a log of one partition in short pages, for callers that keep a position and no reader.

An ordinary reader fetches a megabyte at a time, which a page of ten would nearly all waste. Here a request is
sized for the page. A node sends whole batches, so the rest of the response is kept in a *bookmark*, for the page
that begins where this one ended.

Rules:

1. Each page first requests the retained offsets from the leader, naming the queue's id. So it has
   every message acknowledged before the call, and none from a bookmark of a deleted queue or a trimmed range.
2. A forced recovery from quorum loss drops messages without changing the queue's id. It restarts a node, so
   a bookmark is invalid once a connection has broken. In case the client has no connection to that node, a
   bookmark also lapses after `BOOKMARK_US`, which is shorter than the outage before a recovery.
3. A log whose messages can be removed by key uses no bookmarks, because one could hold a key deleted since.

`PagedLog` offers that through a blocking client.
"""

import logging
from collections.abc import Callable
from typing import Final, Generic, NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.jumps import Jumps
from raftq.base.limits import SECOND
from raftq.base.wire.read_requests import LATEST
from raftq.client.blocking import BlockingMessage, Client
from raftq.client.internal.control_requests import router_of
from raftq.client.message import AnyMessage
from raftq.client.reading.partition_reader import (
    PartitionReader,
    ReaderStart,
    UnpackSettings,
    check_written,
    lost_history,
)
from raftq.client.reading.queue_reads import READ_BYTES, QueueReads
from raftq.client.results import QueueDescription
from raftq.client.transport.routing import Router
from raftq.errors import OffsetOutOfRange, QueueNotFound

__all__ = ["LogPageRequest", "PagedLog", "connection_epoch"]

BOOKMARK_US: Final = 3 * SECOND
BOOKMARKS_MAX: Final = 16
_OVERHEAD_BYTES: Final = 256
"""About what a message's key, headers and batch header add to its body."""
_GROWTH: Final = 4
"""How many times more each further request of one page asks for."""
_PARTITION: Final = PartitionNumber(0)

_log: Final = logging.getLogger("raftq.client")

_LOG_PARTITION: Final = PartitionNumber(0)


class LogPageRequest(NamedTuple, Generic[AnyMessage]):
    """Describes a page: the first `limit` wanted messages from the offset `start` on, and below `stop`."""

    start: int
    stop: int | None
    limit: int
    is_wanted: Callable[[AnyMessage], bool]
    allows_gaps: bool = False
    """Whether a gap, or a start in lost history, is only a warning."""
    follows_message: bool = False
    """Whether the caller has read the message before `start`. A `start` beyond the end is then an error."""


class _Bookmark(NamedTuple, Generic[AnyMessage]):
    reader: PartitionReader[AnyMessage]
    epoch: object
    """The router's epoch, which ends with a broken connection. It also differs in a forked child.

    A child must not use its parent's reader."""
    queue: QueueId
    until_us: int


class LogPager(Generic[AnyMessage]):
    """Reads the pages of one log. It runs on the client's event loop, where calls may overlap."""

    def __init__(self, log: str, unpacking: UnpackSettings[AnyMessage]) -> None:
        self._log = log
        self._unpacking = unpacking
        self._bookmarks: dict[int, _Bookmark[AnyMessage]] = {}
        """By the offset at which their page ended, oldest first."""
        self._message_bytes = _OVERHEAD_BYTES
        """The mean size of a message in the last page."""

    async def read(self, router: Router, page: LogPageRequest[AnyMessage], seconds: float) -> list[AnyMessage]:
        """Return the page, which is empty if it begins beyond the log's end.

        Raises: OffsetOutOfRange if it reaches offsets that are no longer retained or begins in lost history,
        QueueNotFound.
        """
        info = await router.queue(self._log, seconds)
        while True:
            try:
                return await self._read(router, QueueReads(router, info, seconds), page)
            except QueueNotFound:
                # The cached queue may have been deleted and created again.
                current = await router.current_queue(self._log, seconds)
                if current.id == info.id:
                    raise
                info = current

    async def _read(self, router: Router, reads: QueueReads, page: LogPageRequest[AnyMessage]) -> list[AnyMessage]:
        bounds = await reads.raw_read(_PARTITION, LATEST)
        retained = range(bounds.first_offset, bounds.end_offset)
        stop = retained.stop if page.stop is None else min(page.stop, retained.stop)
        name = f"{self._log!r}/{_PARTITION}"
        if page.follows_message:
            check_written(name, page.start, retained.stop)
        if bounds.jumps.has_lost(page.start) and not page.allows_gaps:
            raise lost_history(name, page.start, bounds.jumps)
        if page.start >= stop or page.limit <= 0:
            return []
        clock = router.outside.clock
        epoch = router.epoch
        bookmark = self._bookmarks.pop(page.start, None)
        if (
            bookmark is not None
            and bookmark.epoch is epoch
            and bookmark.queue == reads.info.id
            and clock.monotonic() <= bookmark.until_us
            and page.start >= retained.start
            and bounds.removed is None
        ):
            reader = bookmark.reader
        else:
            reader = PartitionReader(reads, _PARTITION, ReaderStart(page.start), self._unpacking)
        reader.end = retained.stop
        messages = await self._fill(reader, page, stop)
        if messages:
            body_bytes = sum(len(message.body) for message in messages)
            self._message_bytes = _OVERHEAD_BYTES + body_bytes // len(messages)
            # If the reader has passed unwanted messages, the next page may want them.
            if reader.position == messages[-1].offset + 1:
                until_us = clock.monotonic() + BOOKMARK_US
                self._keep(_Bookmark(reader, epoch, reads.info.id, until_us))
        return messages

    async def _fill(
        self, reader: PartitionReader[AnyMessage], page: LogPageRequest[AnyMessage], stop: int
    ) -> list[AnyMessage]:
        messages: list[AnyMessage] = []
        max_bytes = min(page.limit, stop - page.start) * self._message_bytes
        # The position is tested first, because unpacking could raise for a gap beyond `stop`.
        while len(messages) < page.limit and reader.position < stop:
            try:
                is_ready = reader.unpack()
            except OffsetOutOfRange as gap:
                if not page.allows_gaps:
                    raise
                _log.warning("%s", gap)
                continue
            if is_ready:
                if reader.position >= stop:  # It has passed skipped or removed offsets.
                    break
                message = reader.ready.popleft()
                if page.is_wanted(message):
                    messages.append(message)
            elif reader.position < stop:
                max_bytes = min(max_bytes, READ_BYTES)
                await reader.fetch(wait_us=0, max_bytes=max_bytes)
                max_bytes *= _GROWTH
        return messages

    def _keep(self, bookmark: _Bookmark[AnyMessage]) -> None:
        self._bookmarks[bookmark.reader.position] = bookmark
        if len(self._bookmarks) > BOOKMARKS_MAX:
            oldest = next(iter(self._bookmarks))
            del self._bookmarks[oldest]


def connection_epoch(client: Client) -> object:
    """Return an object that is replaced when a connection breaks, and in a forked child.

    What a caller remembers of a log is valid for one epoch, because a forced recovery drops messages.
    """
    return router_of(client._inner).epoch  # noqa: SLF001


class PagedLog:
    """One log. Threads may share it. Its methods raise `RaftqError`."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._inner = client._inner  # noqa: SLF001
        settler = self._inner._wrap_settler(self._inner)  # noqa: SLF001
        times = self._inner._times  # noqa: SLF001
        self._name = name
        self._pager = LogPager(name, UnpackSettings(BlockingMessage, settler, times, skips_duplicates=False))

    def read(self, page: LogPageRequest[BlockingMessage]) -> list[BlockingMessage]:
        bridge = self._client._bridge  # noqa: SLF001
        return bridge.run(self._pager.read(router_of(self._inner), page, self._client.timeout))

    def jumps(self) -> Jumps:
        return Jumps.of(self._client.describe_queue(self._name).partitions[0].jumps)

    def end(self) -> int:
        """Return the offset after the last message that is neither deleted nor left out by a standby's promotion."""
        log = self._client.describe_queue(self._name)
        if not log.partitions[0].next_offset:
            return 0
        return self._client._bridge.run(self._end_of(log))  # noqa: SLF001

    async def _end_of(self, log: QueueDescription) -> int:
        router, seconds = router_of(self._inner), self._client.timeout
        info = await router.queue(log.name, seconds)
        if info.id != log.id:
            info = await router.recent_queue(log.name, seconds)
        reads = QueueReads(router, info, seconds)
        end = Jumps.of(log.partitions[0].jumps).skip_back(log.partitions[0].next_offset)
        # `removed` counts deleted messages, and `skipped` has the promotion's offsets.
        if not log.partitions[0].removed:  # Most logs have none, and this saves a request.
            return (await reads.skipped(_LOG_PARTITION)).end_before(end)
        while end:
            absent = await reads.absent(_LOG_PARTITION, range(end - 1, end))
            earlier_end = absent.offsets().end_before(end)
            if earlier_end == end:
                break
            end = earlier_end
        return end
