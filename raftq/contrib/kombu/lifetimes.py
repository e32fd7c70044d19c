"""Asks the cluster for what kombu's temporary queues need: their expiry, and whether an exclusive one has an owner."""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq import AsyncClient, QueueDescription
from raftq.base.limits import SECOND
from raftq.base.wire import operations as ops
from raftq.client.internal.control_requests import ControlRequests
from raftq.client.options import QueueOptions

_RENEWAL_SECONDS: Final = 1.0
"""A renewal is a commit, and Celery declares its reply queue with each task. So one serves for this long."""


class Lifetimes:
    """The lifetimes of one connection's queues, by their kombu names. An expiry is in seconds after the last use."""

    def __init__(self, client: AsyncClient, stored_name: Callable[[str], str]) -> None:
        self._client = client
        self._stored_name = stored_name
        self._renewed: set[str] = set()

    async def create(self, queue: str, options: QueueOptions, expiry: float | None) -> None:
        """Create a queue, which is permanent without an `expiry`. Raises: QueueExists."""
        expiring: QueueOptions = {} if expiry is None else {"expires_after": expiry}
        await self._client.create_queue(self._stored_name(queue), **options | expiring)

    async def expiry_of(self, _queue: str, found: QueueDescription) -> float | None:
        return found.config.get("expires_after_us", 0) / SECOND or None

    async def set_expiry(self, queue: str, expiry: float | None) -> None:
        await self._client.update_queue(self._stored_name(queue), expires_after=expiry)

    async def use(self, queue: str, _expiry: float) -> None:
        if queue not in self._renewed:
            await ControlRequests(self._client).call(ops.RENEW_QUEUE(name=self._stored_name(queue)))
            self._renewed.add(queue)
            asyncio.get_running_loop().call_later(_RENEWAL_SECONDS, self._renewed.discard, queue)

    async def lock(self, queue: str) -> None:
        """Own a new queue. The cluster lists a client as a consumer from its first receive until it disconnects."""
        if early := await self._client.receive(self._stored_name(queue)):
            await self._client.nack(early, count=False)

    async def is_locked(self, queue: str) -> bool:
        return bool(await self._client.consumers(self._stored_name(queue)))
