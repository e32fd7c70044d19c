"""Driving any broker: publishers that always have as many messages on their way, consumers that drain.

A `Link` is one connection over a socket. It is told how many messages to write and says how many were
acknowledged; what it says after one read of the socket goes on as one write, so that a client which
falls behind writes larger pieces instead of more of them.
"""

import asyncio
import time
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, TypeVar, cast

from raftq.bench.brokers.peer import Consumer, Peer, Publisher, Work
from raftq.bench.workloads import Measured, cpu_seconds
from raftq.errors import ConnectionFailed

HOST: Final = "127.0.0.1"
_TRIAL_SHARE: Final = 0.2
_ANSWER_SECONDS: Final = 30.0
_LOOK_SECONDS: Final = 0.01

Answer = TypeVar("Answer")


class Link(asyncio.Protocol):
    """One connection to a broker."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self.version = ""
        """What the broker says it is."""
        self.acknowledged: Callable[[int], None] = lambda _count: None
        """Hears how many messages were acknowledged since it last did."""
        self.received: Callable[[list[bytes]], None] = lambda _bodies: None
        """Hears the bodies that have come since it last did."""
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Holds why the connection ended."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # uvloop's is none by its type.

    def connection_lost(self, exc: Exception | None) -> None:
        self.fail(f"the broker closed the connection{f': {exc}' if exc else ''}")

    def fail(self, reason: str) -> None:
        """End it; the first reason stays."""
        if not self.ended.done():
            self.ended.set_exception(ConnectionFailed(reason))
            self.ended.exception()  # Whoever waits hears it; nobody has to.
        self.transport.close()

    async def answer(self, waited: asyncio.Future[Answer]) -> Answer:
        """What is waited for, or why it will not come.

        Raises: ConnectionFailed.
        """
        either: list[asyncio.Future[Any]] = [waited, self.ended]
        await asyncio.wait(either, timeout=_ANSWER_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        if waited.done():
            return waited.result()
        waited.cancel()
        if self.ended.done():
            self.ended.result()
        raise ConnectionFailed(f"no answer within {_ANSWER_SECONDS:.0f} seconds")

    async def close(self) -> None:
        if not self.ended.done():
            self.ended.cancel()
        self.transport.close()

    @abstractmethod
    def publish(self, count: int) -> None:
        """Write so many messages, at once."""

    @abstractmethod
    def send(self, bodies: Sequence[bytes]) -> None:
        """Write these messages."""


class Load:
    """Publishing, always with as many messages on their way, until it is stopped."""

    def __init__(self, publishers: Sequence[Publisher], work: Work) -> None:
        assert work.in_flight is not None, "tune() says how many"
        in_flight = work.in_flight
        self.acknowledged = 0
        self.latencies: list[float] = []
        """Seconds from each message to its acknowledgement; only where one is on its way at a time."""
        self._message_bytes = work.message_bytes
        self._body = bytes(work.message_bytes) if work.one_by_one else None
        self._is_single = in_flight == 1
        self._is_on = True
        self._outstanding = len(publishers) * in_flight
        self._finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._asked: dict[Publisher, float] = {}
        for publisher in publishers:
            publisher.acknowledged = partial(self._heard, publisher)
            publisher.ended.add_done_callback(partial(pass_on, self._finished))
            self._asked[publisher] = time.perf_counter()
            self._publish(publisher, in_flight)

    def _publish(self, publisher: Publisher, count: int) -> None:
        if self._body is None:
            publisher.publish(count)
        else:
            publisher.send([self._body] * count)

    def _heard(self, publisher: Publisher, count: int) -> None:
        self.acknowledged += count
        if self._is_single:
            now = time.perf_counter()
            self.latencies.append(now - self._asked[publisher])
            self._asked[publisher] = now
        if self._is_on:
            self._publish(publisher, count)
            return
        self._outstanding -= count
        if not self._outstanding and not self._finished.done():
            self._finished.set_result(None)

    async def run(self, seconds: float) -> None:
        """Go on for so long.

        Raises: ConnectionFailed when a connection ends.
        """
        await asyncio.wait([self._finished], timeout=seconds)
        if self._finished.done():
            self._finished.result()

    async def measure(self, seconds: float) -> Measured:
        """What is acknowledged in so many seconds from now.

        Raises: ConnectionFailed when a connection ends.
        """
        self.latencies.clear()
        before, cpu, begin = self.acknowledged, cpu_seconds(), time.perf_counter()
        await self.run(seconds)
        spent, cpu = time.perf_counter() - begin, cpu_seconds() - cpu
        count = self.acknowledged - before
        return Measured(count, count * self._message_bytes, spent, cpu, list(self.latencies))

    async def stop(self) -> None:
        """Publish no more, and wait for what is on its way.

        Raises: ConnectionFailed when a connection ends.
        """
        self._is_on = False
        await self._finished


@asynccontextmanager
async def publishing(peer: Peer, work: Work) -> AsyncIterator[Load]:
    """Publish as the work says, for a while.

    Raises: ConnectionFailed when a connection ends.
    """
    opened: list[Publisher] = []
    try:
        for number in range(work.connections):
            opened.append(await peer.publisher(work, number % work.queues))
        load = Load(opened, work)
        yield load
        await load.stop()
    finally:
        await asyncio.gather(*(each.close() for each in opened))


async def tune(peer: Peer, work: Work, seconds: float) -> Work:
    """The same work, with the connections and messages on their way that serve this broker best."""
    shapes = [
        work._replace(connections=connections, in_flight=in_flight)
        for connections, in_flight in peer.shapes(work.message_bytes)
    ]
    if len(shapes) == 1:
        return shapes[0]
    rates = dict.fromkeys(shapes, 0.0)
    for tried in (*shapes, *shapes):  # A fresh broker is slow at first.
        await peer.prepare()
        async with publishing(peer, tried) as load:
            found = await load.measure(seconds * _TRIAL_SHARE)
        rates[tried] = max(rates[tried], found.messages / found.seconds)
    return max(rates, key=rates.__getitem__)


async def fill(peer: Peer, work: Work, messages: int) -> None:
    """Publish at least so many messages.

    Raises: ConnectionFailed when a connection ends.
    """
    async with publishing(peer, work) as load:
        while load.acknowledged < messages:
            await load.run(_LOOK_SECONDS)


@asynccontextmanager
async def consumers(peer: Peer, count: int) -> AsyncIterator[list[Consumer]]:
    """So many consumers of one queue, for a while; none has started."""
    opened: list[Consumer] = []
    try:
        for _ in range(count):
            opened.append(await (peer.shared_consumer() if count > 1 else peer.consume()))
        yield opened
    finally:
        for each in opened:
            await each.close()


async def drain(opened: Sequence[Consumer], messages: int) -> Measured:
    """Receive and acknowledge at least so many messages, together.

    Raises: ConnectionFailed when a connection ends.
    """
    finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    received = size = 0

    def heard(consumer: Consumer, bodies: list[bytes]) -> None:
        nonlocal received, size
        consumer.settle(len(bodies))
        received += len(bodies)
        size += sum(map(len, bodies))
        if received >= messages and not finished.done():
            finished.set_result(None)

    cpu, begin = cpu_seconds(), time.perf_counter()
    for each in opened:
        each.received = partial(heard, each)
        each.ended.add_done_callback(partial(pass_on, finished))
        await each.start()
    await finished
    for each in opened:
        await each.settled()
    return Measured(received, size, time.perf_counter() - begin, cpu_seconds() - cpu)


def pass_on(waiting: asyncio.Future[None], ended: asyncio.Future[None]) -> None:
    """Whoever waits hears why a connection has ended, unless we have closed it."""
    if not waiting.done() and not ended.cancelled():
        waiting.set_exception(ended.exception() or ConnectionFailed("a connection ended"))
