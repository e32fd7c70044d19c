"""Lets a Celery worker start while the cluster's disks are full, since consuming the backlog is what frees them.

A starting worker records its control queue in the topology log, and a full disk refuses that like any message.
The records wait here instead, and apply to this connection alone until they are written.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Container
from typing import Any, Final

from raftq import AsyncClient
from raftq.base.redaction import printable
from raftq.contrib.kombu.logs import log
from raftq.contrib.kombu.topology import RoutingTables, Topology
from raftq.errors import RaftqError

_POLL_SECONDS: Final = 1.0
"""How often a full disk is looked at."""


class DeferringTopology(Topology):
    """A topology that keeps the records which a full disk refuses, and writes them in order once there is space."""

    def __init__(self, client: AsyncClient, stored_name: Callable[[str], str], declared: Container[str]) -> None:
        super().__init__(client, stored_name, declared)
        self._deferred: deque[list[Any]] = deque()
        self._catching_up: asyncio.Task[None] | None = None

    async def read(self) -> RoutingTables:
        deferred = list(self._deferred)  # One that is written during the read may not be part of it.
        tables = await super().read()
        return tables.after(deferred) if deferred else tables

    async def write(self, *record: object) -> None:
        if not self._deferred and await self.write_unless_full(*record):
            return
        if (await self.read()).is_changed_by(list(record)):
            self._deferred.append(list(record))
            if self._catching_up is None or self._catching_up.done():
                log.warning("the cluster's disk is full; new bindings and remote control wait until it has space")
                self._catching_up = asyncio.create_task(self._write_deferred())

    async def _write_deferred(self) -> None:
        while self._deferred:
            try:
                if await self.is_disk_full() or not await self.write_unless_full(*self._deferred[0]):
                    await asyncio.sleep(_POLL_SECONDS)
                    continue
            except RaftqError as error:
                if error.retriable:
                    await asyncio.sleep(_POLL_SECONDS)
                    continue
                log.warning("cannot record a declaration: %s", printable(error))
            self._deferred.popleft()
