"""Publishes to and consumes from RabbitMQ with pika, for the benchmark driver in `rabbitmq.py`."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from raftq.bench.brokers.driver import queue_name
from raftq.bench.brokers.links import HOST, TIMEOUT_SECONDS, NodeLink
from raftq.bench.extra import library
from raftq.bench.results import Measurement, Stopwatch
from raftq.errors import ConnectionFailed

_PREFETCH: Final = 2_000
PERSISTENT: Final = 2
QUORUM: Final[dict[str, str | int]] = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}
STREAM: Final[dict[str, str | int]] = {"x-queue-type": "stream", "x-initial-cluster-size": 3}


class Confirms:
    """Counts confirmed messages: singly and in any order, or all up to a number."""

    def __init__(self) -> None:
        self._confirmed_through = 0
        self._above: set[int] = set()

    def confirm(self, number: int, *, all_before: bool) -> int:
        """Record a publisher confirm, and return the number of newly confirmed messages."""
        found = number - self._confirmed_through if all_before else 1
        if all_before:
            early = {each for each in self._above if each <= number}
            self._above -= early
            found -= len(early)
        elif number != self._confirmed_through + 1:
            self._above.add(number)
            return found
        self._confirmed_through = number
        while self._confirmed_through + 1 in self._above:
            self._confirmed_through += 1
            self._above.remove(self._confirmed_through)
        return found


class RabbitLink(NodeLink):
    """One connection with one channel, in confirm mode."""

    def __init__(self, queue: str, message_bytes: int = 0) -> None:
        super().__init__()
        self._pika = library("pika")
        self._queue = queue
        self._body = b"x" * message_bytes
        self._properties = self._pika.BasicProperties(delivery_mode=PERSISTENT)
        self._confirms = Confirms()
        self._connection: Any = None
        self._channel: Any = None
        self._closed = asyncio.Event()
        self._settled = 0

    async def _open(self, port: int) -> None:
        self._connection = library("pika.adapters.asyncio_connection").AsyncioConnection(
            self._pika.ConnectionParameters(HOST, port),
            on_open_error_callback=self._on_closed,
            on_close_callback=self._on_closed,
            custom_ioloop=self._loop,
        )
        await self._call(self._connection.add_on_open_callback)
        self._channel = await self._call(lambda callback: self._connection.channel(1, callback))
        self._channel.add_on_close_callback(lambda _channel, reason: self.fail(reason))
        await self._call(self._channel.confirm_delivery, self._on_confirm)

    def _on_closed(self, _connection: object, reason: object) -> None:
        self.fail(reason)
        self._closed.set()

    async def _call(self, method: Callable[..., object], *args: Any, **options: Any) -> Any:
        """Call a method of pika and wait for its callback. Raises: ConnectionFailed."""
        reply = self._loop.create_future()
        if not self.ended.done():
            method(*args, callback=reply.set_result, **options)
        return await self.response(reply)

    @property
    def version(self) -> str:
        return str(self._connection.server_properties["version"])

    async def delete(self) -> None:
        """Delete the queue if it exists."""
        await self._call(self._channel.queue_delete, self._queue)

    async def declare(self, arguments: dict[str, str | int]) -> None:
        await self._call(self._channel.queue_declare, self._queue, durable=True, arguments=arguments)

    def publish(self, count: int) -> None:
        self.send([self._body] * count)

    def send(self, bodies: Sequence[bytes]) -> None:
        if self._channel.is_open:
            for body in bodies:
                self._channel.basic_publish("", self._queue, body, self._properties)

    def _on_confirm(self, frame: Any) -> None:
        method = frame.method
        if method.NAME != "Basic.Ack":
            self.fail("RabbitMQ refused a message")
        elif count := self._confirms.confirm(method.delivery_tag, all_before=method.multiple):
            self.acknowledged(count)

    async def start(self, arguments: dict[str, str] | None = None) -> None:
        await self.settled()
        await self._call(self._channel.basic_consume, self._queue, self._on_message, arguments=arguments)

    def _on_message(self, _channel: object, _method: object, _fields: object, body: bytes) -> None:
        if not self._arrived:
            self._loop.call_soon(self._pass_arrived)
        self._arrived.append(body)

    def settle(self, count: int) -> None:
        self._settled += count  # A channel numbers its deliveries from 1.
        if self._channel.is_open:
            self._channel.basic_ack(self._settled, multiple=True)

    async def settled(self) -> None:
        """Wait until the broker has seen all acks. They have no response, so this uses a later request's."""
        await self._call(self._channel.basic_qos, prefetch_count=_PREFETCH)

    async def close(self) -> None:
        await super().close()
        if not (self._connection.is_closed or self._connection.is_closing):
            self._connection.close()
            with suppress(TimeoutError):  # An overloaded node may never confirm it.
                await asyncio.wait_for(self._closed.wait(), TIMEOUT_SECONDS)


class RabbitReader(RabbitLink):
    """Reads a stream. Its acks only ask for more messages."""

    async def start(self, arguments: dict[str, str] | None = None) -> None:
        await super().start(arguments or {"x-stream-offset": "first"})


class RabbitCatalog(RabbitLink):
    """Declares quorum queues, which the node of this connection then leads."""

    async def create(self, queue: int) -> None:
        self._queue = queue_name(queue)
        await self.declare(QUORUM)

    async def look_up(self, queue: int) -> None:
        await self._call(self._channel.queue_declare, queue_name(queue), passive=True)

    async def first_page(self) -> None:
        """AMQP cannot list queues."""


def consume_blocking(port: int, queue: str, prefetch: int, messages: int, seconds: float) -> Measurement:
    """Acknowledge messages one by one through a `BlockingConnection`.

    Raises: ConnectionFailed.
    """
    pika = library("pika")
    done = size = 0

    def handle(channel: Any, method: Any, _properties: object, body: bytes) -> None:
        nonlocal done, size
        channel.basic_ack(method.delivery_tag)
        done, size = done + 1, size + len(body)
        if done == messages or time.perf_counter() - watch.begin > seconds:
            results.append(watch.measured(done, size))
            channel.stop_consuming()

    results: list[Measurement] = []
    try:
        with pika.BlockingConnection(pika.ConnectionParameters(HOST, port)) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=prefetch)
            connection.call_later(seconds + TIMEOUT_SECONDS, channel.stop_consuming)
            watch = Stopwatch()
            channel.basic_consume(queue, handle)
            channel.start_consuming()
    except pika.exceptions.AMQPError as error:
        raise ConnectionFailed(f"RabbitMQ: {error!r}") from error
    if not results:
        raise ConnectionFailed(f"RabbitMQ delivered only {done} of {messages} messages")
    return results[0]
