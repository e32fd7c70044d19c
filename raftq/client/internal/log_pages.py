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
"""

import logging
from collections.abc import Callable
from typing import Final, Generic, NamedTuple

from raftq.base.ids import PartitionNumber, QueueId
from raftq.base.limits import SECOND
from raftq.base.wire.reading import LATEST
from raftq.client.message import AnyMessage
from raftq.client.reading.partition import PartitionReader, ReaderStart, UnpackSettings, check_written, lost_history
from raftq.client.reading.requests import READ_BYTES, QueueReads
from raftq.client.transport.routing import Router
from raftq.errors import OffsetOutOfRange, QueueNotFound

BOOKMARK_US: Final = 3 * SECOND
BOOKMARKS_MAX: Final = 16
_OVERHEAD_BYTES: Final = 256
"""About what a message's key, headers and batch header add to its body."""
_GROWTH: Final = 4
"""How many times more each further request of one page asks for."""
_PARTITION: Final = PartitionNumber(0)

_log: Final = logging.getLogger("raftq.client")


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
