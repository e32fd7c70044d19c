"""Implements AMQP's exclusive queues for kombu, with a lock that ends with its owner's connection.

The owner keeps a receive waiting on a second, empty queue. Others see that consumer, and it ends
with the owner's connection.
"""

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from amqp.exceptions import ResourceLocked

from raftq import AsyncClient
from raftq.errors import AccessDenied, QueueExists, QueueNotFound, RaftqError

_GENERATED: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\.pidbox$")
"""Names that no other process uses, such as those of Celery's replies. They need no lock."""
_WAIT_SECONDS: Final = 20.0
_POLL_SECONDS: Final = 0.05
_RETRY_SECONDS: Final = 1.0


def is_private(queue: str) -> bool:
    return _GENERATED.search(queue) is not None


class ExclusiveQueueLocks:
    """One connection's locks, by the kombu names of their queues."""

    def __init__(self, client: AsyncClient, stored_name: Callable[[str], str]) -> None:
        self._client = client
        self._stored_name = stored_name
        self._held: dict[str, asyncio.Task[None]] = {}

    def _name(self, queue: str) -> str:
        return self._stored_name(f"kombu.lock.{queue}")

    async def _is_locked(self, queue: str) -> bool:
        found = await self._client.describe_queue(self._name(queue))
        return found.outlook.waiting_consumers > 0

    async def check(self, queue: str) -> None:
        """Refuse a queue whose lock another connection holds. Raises: ResourceLocked."""
        with suppress(QueueNotFound, AccessDenied):
            if not (queue in self._held or is_private(queue)) and await self._is_locked(queue):
                raise ResourceLocked(f"queue {queue!r} is exclusive to another connection")

    async def hold(self, queue: str) -> None:
        if queue in self._held or is_private(queue):
            return
        try:
            await self._client.create_queue(self._name(queue))
        except QueueExists:
            pass
        except AccessDenied:  # Grants that name single queues do not cover locks.
            return
        waiting = self._held[queue] = asyncio.create_task(self._wait(self._name(queue)))
        while not (waiting.done() or await self._is_locked(queue)):  # noqa: ASYNC110 - remote state.
            await asyncio.sleep(_POLL_SECONDS)

    async def _wait(self, name: str) -> None:
        while True:
            try:
                await self._client.receive(name, wait=_WAIT_SECONDS)
            except RaftqError as error:
                if not error.retriable:
                    return
                await asyncio.sleep(_RETRY_SECONDS)

    async def delete(self, queue: str) -> None:
        """Delete the lock of a deleted queue, whoever held it."""
        if waiting := self._held.pop(queue, None):
            waiting.cancel()
        if not is_private(queue):
            with suppress(QueueNotFound, AccessDenied):
                await self._client.delete_queue(self._name(queue), force=True)
