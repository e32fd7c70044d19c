"""Sends the requests of a backup, a restore or a standby's mirror to a cluster, with timeouts that suit bulk
transfers.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import msgspec

from raftq.base import last_release
from raftq.base.limits import MAX_BATCH_BYTES, SECOND
from raftq.base.wire import operations as ops
from raftq.broker.partition_copy import FRAGMENT_BYTES
from raftq.client.client import AsyncClient
from raftq.copies.backup.uptime import ClusterUptime
from raftq.errors import (
    Busy,
    InvalidArgument,
    QueueFull,
    QueueNotFound,
    RaftqError,
    StorageFull,
    Timeout,
)

RENEW_SECONDS: Final = ops.BACKUP_LEASE_US / SECOND / 6
_BYTES_PER_SECOND_MIN: Final = 100_000
"""A link of 1 Mbit/s, less its other traffic. A slower transfer times out."""
_DOWNLOADS: Final = frozenset(each.name for each in (ops.BACKUP_BATCHES, ops.BACKUP_STATE, ops.BACKUP_USERS))
_GROWTH: Final = 4


Progress = Callable[[str, int, int], None]
"""Takes the phase, and how much of what total it has done."""


def no_progress(_phase: str, _done: int, _total: int) -> None:
    """Shows nothing."""


class ClusterRequests:
    """Wraps a client for bulk transfers. Requests are retried for the client's timeout, and raise RaftqError.

    Transfers share a link, so a request also gets the time that those in flight need on a slow one.
    """

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.outside = client._outside  # noqa: SLF001
        self._router = client._router  # noqa: SLF001
        self._bytes_in_flight = 0
        self.epochs: list[tuple[int, int, int]] | None = None
        """The marks in the cluster's history, as of the last `catalog`; None if its level has no marks."""
        self.uptime = ClusterUptime()
        """As of the last `catalog`. Concurrent calls of that could note their responses out of order."""

    async def call(self, request: ops.Call[ops.Reply], seconds: float | None = None) -> ops.Reply:
        """Send a request. `seconds` replaces the usual timeout."""
        if request["do"] not in _DOWNLOADS:
            return await self._transfer(request, len(request.get("data", b"")), seconds)
        size = FRAGMENT_BYTES
        while size < MAX_BATCH_BYTES:
            with suppress(Timeout):  # The node is alive, and may be sending one large batch.
                return await self._transfer(request, size, seconds)
            size *= _GROWTH
        return await self._transfer(request, MAX_BATCH_BYTES, seconds)

    async def call_unless_full(self, request: ops.Call[ops.Reply]) -> ops.Reply:
        """Send a request that adds queues, partitions or groups.

        At a cluster limit, raise InvalidArgument at once.
        """
        try:
            return await self._router.call(request, self.client.timeout, no_retry=(Busy, StorageFull))
        except Busy as error:
            if error.reason == "cluster_limit":
                raise InvalidArgument(str(error), reason=error.reason) from error
        return await self.call(request)

    def tell_all_nodes(
        self, request: ops.Call[ops.Reply], seconds: float, *, is_new: bool = False
    ) -> asyncio.Task[None]:
        """Begin to send a request to every node that can be reached. Nobody has to await the task.

        With `is_new`, it leaves out the nodes of the last release.
        """
        return self._router.in_background(self._router.tell_all(request, seconds, is_new=is_new))

    async def _transfer(self, request: ops.Call[ops.Reply], size: int, seconds: float | None) -> ops.Reply:
        self._bytes_in_flight += size
        try:
            return await self._router.call(
                request,
                seconds or self.client.timeout + self._bytes_in_flight // _BYTES_PER_SECOND_MIN,
                group=request.get("group"),
                no_retry=(QueueFull, StorageFull),
            )
        finally:
            self._bytes_in_flight -= size

    async def find(self, name: str) -> ops.QueueDefinition | None:
        """The queue that has this name now."""
        try:
            found = (await self.call(ops.METADATA(queue=name, fresh=True)))["queues"]
        except QueueNotFound:
            return None
        return found[0] if found else None

    async def has_deleted(self, queue: ops.CatalogQueue) -> bool:
        """Whether the queue is deleted or being deleted. A partition that is not found may also be moving."""
        found = await self.find(queue["name"])
        return found is None or found["id"] != queue["id"] or found["state"] == "deleting"

    async def catalog(self) -> tuple[ops.Catalog, int]:
        """Return the cluster's catalog (its queues and settings), and the time when it was read."""
        now = self.outside.clock.monotonic
        asked_at = now()
        data, page = await self._pages(ops.BACKUP_CATALOG(position=0))
        self.epochs = page.get("epochs")
        if last_release.PROVES_BY_UPTIME:
            self.uptime.note(page["history"], asked_at=asked_at, now=now())
        return msgspec.json.decode(data, type=ops.Catalog), page["now"]

    async def users(self) -> bytes:
        return (await self._pages(ops.BACKUP_USERS(position=0)))[0]

    async def _pages(self, first: ops.Call[ops.CatalogPage]) -> tuple[bytes, ops.CatalogPage]:
        """Return a whole document, and its last page with the time of its first."""
        data, digest, read_at = b"", b"", 0
        while True:
            request: ops.Call[ops.CatalogPage] = ops.Call(first, position=len(data))
            page = await self.call(ops.Call(request, digest=digest) if data else request)
            if not data:  # Later pages are of the first one's version, and so of its time.
                read_at = page["now"]
            data = data + page["data"] if not data or page["digest"] == digest else b""
            digest = page["digest"]
            if len(data) == page["size"]:
                page["now"] = read_at
                return data, page


@contextmanager
def renewing(renew: Callable[[], Coroutine[Any, Any, object]]) -> Iterator[None]:
    """Calls `renew` periodically in the background. A failure is noticed by whatever needs the renewal.

    A renewal does not wait for the response to the last one, which may be behind large transfers.
    """
    loop, tasks = asyncio.get_running_loop(), dict[asyncio.Task[None], None]()
    timer: asyncio.TimerHandle

    async def attempt() -> None:
        with suppress(RaftqError):
            await renew()

    def start() -> None:
        nonlocal timer
        timer = loop.call_later(RENEW_SECONDS, start)
        task = loop.create_task(attempt())
        tasks[task] = None
        task.add_done_callback(tasks.pop)

    timer = loop.call_later(RENEW_SECONDS, start)
    try:
        yield
    finally:
        timer.cancel()
        for task in tasks:
            task.cancel()
