"""Publishes kombu's messages: routes each through its exchange, and sends it to every matching queue.

The cluster knows no exchanges, so the publisher routes by its copy of the bindings. Celery's monitoring events
are sent in the background.
"""

import asyncio
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from amqp.exceptions import NotFound

from raftq import AsyncClient
from raftq.base.redaction import printable
from raftq.base.task_groups import finish_all
from raftq.base.text.plurals import counted
from raftq.contrib.kombu import mapping
from raftq.contrib.kombu.lengths import LengthLimits
from raftq.contrib.kombu.logs import log
from raftq.contrib.kombu.queues import DeclaredQueues, has_consumers
from raftq.errors import QueueNotFound, RaftqError

EVENTS_MAX: Final = 10_000
"""The most events that wait to be sent. Older ones are dropped."""


class _PendingEvent(NamedTuple):
    """A monitoring event of Celery that waits to be sent."""

    message: Mapping[str, Any]
    exchange: str
    key: str
    body: bytes


class Publisher:
    """Routes and sends one connection's messages. Only `publish_event` may be called from other threads."""

    def __init__(self, client: AsyncClient, queues: DeclaredQueues) -> None:
        self._client = client
        self._queues = queues
        self._lengths = LengthLimits(client, queues)
        self._loop = asyncio.get_running_loop()
        self._events: deque[_PendingEvent] = deque(maxlen=EVENTS_MAX)
        self._sending_events: asyncio.Task[None] | None = None
        self._events_in_flight = 0

    async def route(self, exchange: str, key: str) -> set[str]:
        return (await self._queues.topology.read()).route(exchange, key) if exchange else {key}

    async def publish(self, message: Mapping[str, Any], exchange: str, key: str) -> bool:
        """Store the message in every matching queue. Return whether there was one.

        Raises: NotFound for a missing exchange, and MessageNacked if a full queue refused the message.
        """
        body = mapping.encode(message, exchange, key)
        if not exchange:
            return await self._send(key, body, message)
        # `raftq queue delete` leaves a queue's bindings, which must not keep the message from an alternate exchange.
        deleted: set[str] = set()
        tables = await self._queues.topology.read()
        if not tables.has_exchange(exchange):
            raise NotFound(f"NOT_FOUND - no exchange {exchange!r}; declare it first")
        while queues := tables.route(exchange, key, deleted):
            if await self.send_to(queues, body, message):
                return True
            deleted |= queues
        return False

    async def send_to(
        self, queues: Iterable[str], body: bytes, message: Mapping[str, Any], *, acks: str | None = None
    ) -> bool:
        """Send an encoded message to these queues, and return whether any took it. A failure stops no other send."""
        sends = (self._send(queue, body, message, acks=acks) for queue in queues)
        return any(await finish_all(sends))

    async def _send(self, queue: str, body: bytes, message: Mapping[str, Any], *, acks: str | None = None) -> bool:
        while True:
            try:
                settings = await self._queues.settings(queue)
                options = mapping.send_options(message, settings, time.time())
                is_delayed = "deliver_at" in options
                # With RabbitMQ, a worker would take the task now and keep it however long it waits.
                if is_delayed and settings.ttl is not None and has_consumers(await self._queues.describe(queue)):
                    options = mapping.send_options(message, replace(settings, ttl=None), time.time())
                if acks is not None:
                    options["acks"] = acks
                is_bounded = settings.is_bounded and not is_delayed
                if is_bounded and settings.overflow != "drop-head":
                    await self._lengths.refuse_if_full(queue, settings, body)
                await self._client.send(self._queues.stored_name(queue), body, **options)
                break
            except QueueNotFound:
                # kombu caches declarations, and would not notice that the queue was deleted.
                if not await self._queues.restore(queue):
                    return False
        if is_bounded and settings.overflow == "drop-head":
            with suppress(RaftqError):  # The message is stored, and the next publish tries again.
                await self._lengths.drop_surplus(queue, settings)
        return True

    def publish_event(self, message: Mapping[str, Any], exchange: str, key: str) -> None:
        """Publish in the background, so that neither a commit nor an outage stalls a worker."""
        self._events.append(_PendingEvent(message, exchange, key, mapping.encode(message, exchange, key)))
        self._loop.call_soon_threadsafe(self._start_sending)

    def _start_sending(self) -> None:
        if self._sending_events is None or self._sending_events.done():
            self._sending_events = asyncio.create_task(self._send_events())

    async def _send_events(self) -> None:
        while self._events:
            try:
                tables = await self._queues.topology.read()
                by_queue: dict[str, list[_PendingEvent]] = {}
                self._events_in_flight = len(self._events)
                for _ in range(self._events_in_flight):
                    event = self._events.popleft()
                    for queue in tables.route(event.exchange, event.key):
                        by_queue.setdefault(queue, []).append(event)
                await asyncio.gather(*map(self._send_in_order, by_queue, by_queue.values()))
            except RaftqError as error:
                log.warning("cannot send events: %s", printable(error))
                await asyncio.sleep(1)
            self._events_in_flight = 0

    async def _send_in_order(self, queue: str, events: list[_PendingEvent]) -> None:
        with suppress(QueueNotFound):
            settings = await self._queues.settings(queue)
            ttl = mapping.send_options(events[0].message, settings, time.time()).get("ttl")
            bodies = [event.body for event in events]
            await self._client.send_many(self._queues.stored_name(queue), bodies, ttl=ttl)

    async def flush(self) -> None:
        if self._sending_events is not None:
            await asyncio.wait([self._sending_events])

    def log_unsent_events(self) -> None:
        """Say how many events the closing connection leaves unconfirmed."""
        if count := len(self._events) + self._events_in_flight:
            log.warning("closing the connection may lose %s", counted(count, "monitoring event"))
