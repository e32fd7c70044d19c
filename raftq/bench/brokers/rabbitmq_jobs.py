"""The benchmarks' `JobQueue` for RabbitMQ: quorum queues through pika's asyncio adapter.

A partition is a quorum queue of its own, whose leader is the node that declared it. Senders connect
to the leaders, and a worker consumes all partitions on one connection. A failed job is rejected, and
dead-lettered into a second quorum queue; for a retry, that queue's TTL returns it to the first.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import cycle
from typing import Any, Final, NamedTuple

from raftq.bench.brokers.job_queue import (
    RETRY_SECONDS,
    WAIT_SECONDS,
    DeliveryCheck,
    Failure,
    JobSender,
    QueueFeatures,
    job_numbers,
)
from raftq.bench.brokers.rabbitmq_client import PERSISTENT, QUORUM, RabbitLink
from raftq.errors import Timeout

FAILED: Final = ".failed"
"""Ends the name of a queue of failed jobs."""
_BATCH_MESSAGES: Final = 250
_PRIORITY_MAX: Final = 9
"""Before version 4.3, quorum queues have two priorities: up to 4, and above."""


class _JobLink(RabbitLink):
    """A connection whose calls can be awaited."""

    def __init__(self, queue: str) -> None:
        super().__init__(queue)
        self._sent = self._confirmed = 0
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self.acknowledged = self._on_confirmed

    def _on_confirmed(self, count: int) -> None:
        self._confirmed += count  # One queue confirms in order.
        while self._waiting and self._waiting[0][0] <= self._confirmed:
            if not (waiter := self._waiting.popleft()[1]).done():
                waiter.set_result(None)

    def fail(self, reason: object) -> None:
        super().fail(reason)
        while self._waiting:
            if not (waiter := self._waiting.popleft()[1]).done():
                waiter.set_exception(self._error(reason))

    async def send_confirmed(self, bodies: Sequence[bytes], priorities: Sequence[int] = ()) -> None:
        if self.ended.done():
            self.ended.result()
        if priorities:
            for body, priority in zip(bodies, priorities, strict=True):
                properties = self._pika.BasicProperties(delivery_mode=PERSISTENT, priority=priority)
                self._channel.basic_publish("", self._queue, body, properties)
        else:
            self.send(bodies)
        self._sent += len(bodies)
        self._waiting.append((self._sent, waiter := self._loop.create_future()))
        await waiter

    async def subscribe(self, queue: str, handle: Callable[[bytes], None]) -> None:
        """Handle and ack each message, with the default prefetch."""

        def on_message(channel: Any, method: Any, _properties: object, body: bytes) -> None:
            handle(body)
            channel.basic_ack(method.delivery_tag)

        await self._call(self._channel.basic_consume, queue, on_message)

    def settle_even(self, numbers: Sequence[int]) -> None:
        """Reject the odd jobs of the next deliveries, and ack the others with one frame."""
        acked = 0
        for tag, number in enumerate(numbers, self._settled + 1):
            if number % 2:
                self._channel.basic_reject(tag, requeue=False)
            else:
                acked = tag
        self._settled += len(numbers)
        if acked:
            self._channel.basic_ack(acked, multiple=True)

    async def count(self) -> int:
        frame = await self._call(self._channel.queue_declare, self._queue, passive=True)
        return int(frame.method.message_count)


class _RabbitSender:
    """Sends to the partitions in turn."""

    def __init__(self, links: Sequence[_JobLink], priorities: int) -> None:
        self._links = cycle(links)
        self._step = _PRIORITY_MAX // max(priorities - 1, 1)

    async def send(self, body: bytes) -> None:
        await next(self._links).send_confirmed([body])

    async def send_many(self, bodies: Sequence[bytes], **options: Any) -> None:
        priorities = [each * self._step for each in options.pop("priority", ())]
        assert not options, "`RabbitMQ.require` refuses the other features"
        await next(self._links).send_confirmed(bodies, priorities)


class RabbitQueue(NamedTuple):
    """A queue of the nodes at `ports`."""

    ports: Sequence[int]
    name: str
    features: QueueFeatures

    def _partitions(self) -> list[tuple[int, str]]:
        """The port of each partition's leader, and the name of its queue."""
        names = [f"{self.name}-{number}" for number in range(self.features.partitions)]
        return list(zip(cycle(self.ports), names))

    def declarations(self) -> list[tuple[int, str, dict[str, str | int]]]:
        """The port, name and arguments with which to declare each quorum queue."""
        found: list[tuple[int, str, dict[str, str | int]]] = []
        for port, name in self._partitions():
            if self.features.failure is None:
                found.append((port, name, QUORUM))
                continue
            retry = _dead_letters_to(name) | {"x-message-ttl": RETRY_SECONDS * 1_000}
            found.append((port, name, _dead_letters_to(name + FAILED)))
            found.append((port, name + FAILED, retry if self.features.failure == "retry" else QUORUM))
        return found

    def batch_messages(self, _message_bytes: int) -> int:
        return _BATCH_MESSAGES

    @asynccontextmanager
    async def sender(self) -> AsyncIterator[JobSender]:
        async with AsyncExitStack() as stack:
            links = [
                await stack.enter_async_context(await _JobLink(name).connect(port)) for port, name in self._partitions()
            ]
            yield _RabbitSender(links, self.features.priorities)

    async def work(self, number: int, handle: Callable[[bytes], None], ready: Callable[[], None]) -> None:
        partitions = self._partitions()
        port, own = partitions[number % len(partitions)]
        async with await _JobLink(own).connect(port) as link:
            for _, name in partitions:
                await link.subscribe(name, handle)
            ready()
            await link.ended

    async def drain(self, check: DeliveryCheck, failure: Failure | None = None) -> None:
        complete: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def received(bodies: list[bytes]) -> None:
            check.add(numbers := job_numbers(bodies))
            if failure is None:
                link.settle(len(bodies))
            else:
                link.settle_even(numbers)
            if not check.missing and not complete.done():
                complete.set_result(None)

        ((port, name),) = self._partitions()
        async with await _JobLink(name).connect(port) as link:
            link.received = received
            await link.start()
            while missing := check.missing:
                either = [complete, link.ended]
                await asyncio.wait(either, timeout=WAIT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                if link.ended.done():
                    link.ended.result()
                if check.missing == missing:
                    raise Timeout(f"only {check}")
            await link.settled()

    async def count_failed(self) -> int:
        ((port, name),) = self._partitions()
        async with await _JobLink(name + FAILED).connect(port) as link:
            return await link.count()


def _dead_letters_to(queue: str) -> dict[str, str | int]:
    return QUORUM | {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}
