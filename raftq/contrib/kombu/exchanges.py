"""Implements AMQP's exchanges for kombu on the clients' side, because the cluster knows none.

A publisher routes each message by its copy of the bindings, and sends it to every matching queue. Celery's monitoring
events are sent in the background.

The publisher also enforces RabbitMQ's `x-max-length` and `x-max-length-bytes`.
As in RabbitMQ, only ready messages count, and only their payloads. The cluster does not know the
size of a payload, so the newest messages are measured and older ones are assumed to be alike.

For dead-letter exchanges, the cluster forwards dead letters to one shared queue, the relay queue. Every connection that
consumes routes them from there, at least once. A message that no queue takes becomes a dead letter of the relay queue.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from amqp.exceptions import MessageNacked, NotFound

from raftq import AsyncClient, Message, PartitionDescription, QueueDescription
from raftq.base.jumps import Jumps
from raftq.base.redaction import printable
from raftq.base.reserved_names import DEAD_QUEUE_HEADER
from raftq.base.task_groups import finish_all
from raftq.base.text.quantities import counted
from raftq.contrib.kombu import mapping
from raftq.contrib.kombu.declarations import QueueSettings
from raftq.contrib.kombu.declared_queues import DeclaredQueues, has_consumers
from raftq.contrib.kombu.logger import log
from raftq.errors import AccessDenied, OffsetOutOfRange, QueueFull, QueueNotFound, RaftqError, StaleReceipt

MEASURED_MAX: Final = 100
"""How many of a partition's newest messages are measured."""
_DROPPED_MAX: Final = 100
"""The most messages that one publish drops."""

EVENTS_MAX: Final = 10_000
"""The most events that wait to be sent. Older ones are dropped."""

POLL_SECONDS: Final = 2.0
"""How often a connection looks for a relay queue that does not exist yet."""
DENIED_SECONDS: Final = 60.0
"""How often a connection asks again for a relay queue that it may not read."""
_BATCH: Final = 50
_FIRST_BATCH_SECONDS: Final = 5.0
"""A destination that is full or down must not keep a consumer from starting."""
_WAIT_SECONDS: Final = 20.0
_VISIBILITY_SECONDS: Final = 120.0


def fitting(sizes: list[int], limit: int) -> int | None:
    """How many messages fit in `limit` bytes, given the newest sizes first. None means any number."""
    total = 0
    for count, size in enumerate(sizes):
        total += size
        if total > limit:
            return count
    return limit * len(sizes) // total if total else None


class LengthLimits:
    """The length limits, as one connection's publishes apply them."""

    def __init__(self, client: AsyncClient, queues: DeclaredQueues) -> None:
        self._client = client
        self._queues = queues
        self._sizes: dict[tuple[int, int], dict[int, int]] = {}
        """Queue id and partition -> offset -> size of the payload."""

    async def refuse_if_full(self, queue: str, settings: QueueSettings, body: bytes) -> None:
        """Refuse a message that would exceed a limit, and dead-letter it if so declared. Raises: MessageNacked."""
        found = await self._queues.describe(queue)
        if await self._surplus(found, settings, [mapping.payload_size(body)]) <= 0:
            return
        if settings.overflow == "reject-publish-dlx" and settings.dead_letter_exchange is not None:
            origin = mapping.refused_by(found.name)
            await self._client.send(self._queues.relay_queue, body, headers=origin)
        raise MessageNacked(f"queue {queue!r} has reached its x-max-length or x-max-length-bytes")

    async def drop_surplus(self, queue: str, settings: QueueSettings) -> None:
        client, found = self._client, await self._queues.describe(queue)
        if (surplus := await self._surplus(found, settings, [])) <= 0:
            return
        oldest = await client.receive(found.name, max_messages=min(surplus, _DROPPED_MAX))
        # With RabbitMQ, a worker would have taken these tasks before their countdown ended.
        if has_consumers(found) and any(mapping.has_countdown(each.body) for each in oldest):
            count = 0
        else:  # Consumers and other publishers may have shortened the queue meanwhile.
            found = await self._queues.describe(queue)
            count = max(await self._surplus(found, settings, [], taken=len(oldest)), 0)
        with suppress(StaleReceipt):
            await client.nack(oldest[count:], count=False)
        if settings.dead_letter_exchange is None:
            await client.ack(oldest[:count])
        else:
            await client.nack(oldest[:count], reject=True, reason=mapping.MAX_LENGTH)

    async def _surplus(self, found: QueueDescription, settings: QueueSettings, added: list[int], taken: int = 0) -> int:
        """Return how many messages exceed the limits, counting `added` payload sizes and `taken` received ones."""
        limits = [settings.max_length]
        if settings.max_bytes is not None:
            sizes = list(added)
            for partition in found.partitions:
                sizes += await self._newest_sizes(found, partition, taken)
            limits.append(fitting(sizes, settings.max_bytes))
        count = found.ready + taken + len(added)
        return count - min((limit for limit in limits if limit is not None), default=count)

    async def _newest_sizes(self, found: QueueDescription, partition: PartitionDescription, taken: int) -> list[int]:
        count = min(partition.subscriptions[found.subscription].ready + taken, MEASURED_MAX)
        end, key = partition.next_offset, (found.id, partition.partition)
        jumps = Jumps.of(partition.jumps)
        start = jumps.newest(range(partition.first_offset, end), count).start
        offsets = [offset for part in jumps.missing(start, end) for offset in range(*part)]
        known = self._sizes.get(key, {})
        sizes = {offset: known[offset] for offset in offsets if offset in known}
        if missing := [offset for offset in offsets if offset not in sizes]:
            reader = self._client.reader(
                found.name, partition=partition.partition, start=missing[0], follow=False, skip_duplicates=False
            )
            with suppress(OffsetOutOfRange):  # Consumed meanwhile.
                async for message in reader:
                    sizes[message.offset] = mapping.payload_size(message.body)
                    if message.offset >= missing[-1]:
                        break
        self._sizes[key] = sizes
        return [sizes[offset] for offset in reversed(offsets) if offset in sizes]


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
            message, key = mapping.dead_lettered(
                mapping.decode(dead_letter.body),
                sources[name],
                mapping.reason_in(dead_letter.headers),
                datetime.now(UTC).replace(microsecond=0),
            )
            queues = await self._publisher.route(exchange, key) - mapping.cycle(message)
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
