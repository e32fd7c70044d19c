"""Implements RabbitMQ's dead-letter exchanges for kombu, on the clients' side.

The cluster knows no exchanges. It forwards dead letters to one shared queue, the relay queue, and every
connection that consumes routes them from there, at least once. A message that no queue takes
becomes a dead letter of the relay queue.
"""

import asyncio
from collections.abc import Awaitable
from datetime import UTC, datetime
from typing import Final

from amqp.exceptions import MessageNacked

from raftq import AsyncClient, Message
from raftq.base.redaction import printable
from raftq.base.reserved_names import DEAD_QUEUE_HEADER
from raftq.contrib.kombu import dead_letters, mapping
from raftq.contrib.kombu.arguments import QueueSettings
from raftq.contrib.kombu.logs import log
from raftq.contrib.kombu.publishing import Publisher
from raftq.contrib.kombu.queues import DeclaredQueues
from raftq.errors import AccessDenied, QueueFull, QueueNotFound, RaftqError

POLL_SECONDS: Final = 2.0
"""How often a connection looks for a relay queue that does not exist yet."""
DENIED_SECONDS: Final = 60.0
"""How often a connection asks again for a relay queue that it may not read."""
_BATCH: Final = 50
_FIRST_BATCH_SECONDS: Final = 5.0
"""A destination that is full or down must not keep a consumer from starting."""
_WAIT_SECONDS: Final = 20.0
_VISIBILITY_SECONDS: Final = 120.0


class KombuRelay:
    """Routes dead letters from the relay queue to their exchanges, as a background task of one connection."""

    def __init__(self, client: AsyncClient, queues: DeclaredQueues, publisher: Publisher) -> None:
        self._client = client
        self._queues = queues
        self._publisher = publisher
        self._task: asyncio.Task[None] | None = None
        self._routing = asyncio.Lock()

    async def start(self) -> None:
        """Start routing. The first call waits for one batch, so that even a brief connection routes what waits."""
        if self._task is None:
            first_batch = asyncio.create_task(self._try_batch(wait=0))
            self._task = asyncio.create_task(self._run(first_batch))
            await asyncio.wait([first_batch], timeout=_FIRST_BATCH_SECONDS)

    async def stop(self) -> None:
        """Stop routing after the current batch, because an interrupted one would be routed twice."""
        if self._task is not None:
            async with self._routing:
                self._task.cancel()

    async def _run(self, first_batch: Awaitable[RaftqError | None]) -> None:
        error = await first_batch
        while True:
            if error is not None:
                await asyncio.sleep(DENIED_SECONDS if isinstance(error, AccessDenied) else POLL_SECONDS)
            error = await self._try_batch(wait=_WAIT_SECONDS)

    async def _try_batch(self, wait: float) -> RaftqError | None:
        try:
            await self._route_batch(wait)
        except RaftqError as error:
            if not isinstance(error, QueueNotFound):
                log.info("cannot route dead letters: %s", printable(error))
            return error
        return None

    async def _route_batch(self, wait: float) -> None:
        client = self._client
        messages = await client.receive(
            self._queues.relay_queue, max_messages=_BATCH, wait=wait, visibility_timeout=_VISIBILITY_SECONDS
        )
        async with self._routing:
            sources: dict[str, QueueSettings] = {}
            for position, dead_letter in enumerate(messages):
                try:
                    problem = await self._route(dead_letter, sources)
                except RaftqError:
                    await client.nack(messages[position:], count=False, delay=POLL_SECONDS)
                    raise
                if problem is None:
                    await dead_letter.ack()
                else:
                    log.warning("kept a dead letter in %r: %s", dead_letter.queue, printable(problem))
                    await dead_letter.nack(reject=True, reason=problem)

    async def _route(self, dead_letter: Message, sources: dict[str, QueueSettings]) -> str | None:
        """Publish the dead letter, or return why it cannot be routed."""
        name = str(dead_letter.headers.get(DEAD_QUEUE_HEADER))
        try:
            if name not in sources:
                sources[name] = QueueSettings.of(name, (await self._client.get_queue(name)).config)
            if (exchange := sources[name].dead_letter_exchange) is None:
                return f"queue {name!r} has no dead-letter exchange"
            message, key = dead_letters.dead_lettered(
                mapping.decode(dead_letter.body),
                sources[name],
                dead_letters.reason_in(dead_letter.headers),
                datetime.now(UTC).replace(microsecond=0),
            )
            queues = await self._publisher.route(exchange, key) - dead_letters.cycle(message)
            body = mapping.encode(message, exchange, key)
            # The dead letter is removed next, so a weaker `acks` mode could lose it.
            if await self._publisher.send_to(queues, body, message, acks="quorum"):
                return None
        except RaftqError as error:
            if error.retriable and not isinstance(error, QueueFull):
                raise
            return str(error)
        except (MessageNacked, ValueError, TypeError) as error:
            return str(error)
        return f"no queue, or only a cycle, for exchange {exchange!r} and routing key {key!r}"
