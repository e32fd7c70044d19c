"""The requests that a backup and a restore send, and helpers that both use."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

import msgspec

from raftq.client.client import AsyncClient
from raftq.errors import ProtocolError, QueueFull, StorageFull, UnsupportedVersion
from raftq.wire import operations as ops

Result = TypeVar("Result")

Progress = Callable[[str, int, int], None]
"""Takes the phase, and how much of what total it has done."""


def no_progress(_phase: str, _done: int, _total: int) -> None:
    """Shows nothing."""


class Cluster:
    """Requests are retried for the client's timeout, and raise RaftqError."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.outside = client._outside  # noqa: SLF001
        self._router = client._router  # noqa: SLF001

    async def call(self, request: ops.Call[ops.Reply], seconds: float | None = None) -> ops.Reply:
        return await self._router.call(
            request,
            seconds or self.client.timeout,
            group=request.get("group"),
            no_retry=(QueueFull, StorageFull),
        )

    async def catalog(self) -> tuple[ops.Catalog, int]:
        """The current catalog, and the cluster's time."""
        try:
            data, now = await self._pages(lambda at: ops.BACKUP_CATALOG(position=at))
        except ProtocolError as error:
            raise UnsupportedVersion("backups need feature level 3; upgrade every node") from error
        return msgspec.json.decode(data, type=ops.Catalog), now

    async def users(self) -> bytes:
        return (await self._pages(lambda at: ops.BACKUP_USERS(position=at)))[0]

    async def _pages(
        self, request: Callable[[int], ops.Call[ops.CatalogPage]]
    ) -> tuple[bytes, int]:
        data, digest = b"", b""
        while True:
            page = await self.call(request(len(data)))
            data = data + page["data"] if not data or page["digest"] == digest else b""
            digest = page["digest"]
            if len(data) == page["size"]:
                return data, page["now"]


async def together(work: Iterable[Awaitable[Result]]) -> list[Result]:
    """As `asyncio.gather`, but the first error cancels the others."""
    tasks: list[asyncio.Future[Result]] = [asyncio.ensure_future(each) for each in work]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
