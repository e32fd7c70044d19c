"""Base classes of the benchmark drivers for Redis and pysyncobj, which respond to requests in order.

Each request is written with the callback for its reply. Messages are published in batches, which are
acknowledged as a whole, and consumers pull.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import Final, Generic, TypeVar

from raftq.bench.brokers.driver import ProcessDriver, SocketLink

_UNSETTLED_MESSAGES: Final = 10_000
"""A consumer's prefetch."""

_LARGE_BYTES: Final = 900_000
_SMALL_BYTES: Final = 100_000

Reply = TypeVar("Reply")


def _ignore(_reply: object) -> None: ...


class OrderedLink(SocketLink, Generic[Reply]):
    """One connection, whose replies come in the order of the requests.

    Single sends wait while a request is in flight, and are then coalesced, as in these brokers' own
    clients.
    """

    def __init__(self) -> None:
        super().__init__()
        self._callbacks: deque[Callable[[Reply], None]] = deque()
        self._waiting: list[bytes] = []
        """Single sends that are not written yet."""

    def write(self, requests: bytes, callback: Callable[[Reply], None] = _ignore, *, count: int = 1) -> None:
        """Write `count` requests; `callback` gets the reply to the last one."""
        self._callbacks.extend(repeat(_ignore, count - 1))
        self._callbacks.append(callback)
        self.transport.write(requests)

    async def call(self, request: bytes) -> Reply:
        """Send a request, and return its reply. Raises: ConnectionFailed."""
        waited: asyncio.Future[Reply] = self._loop.create_future()
        self.write(request, waited.set_result)
        return await self.response(waited)

    def replied(self, reply: Reply) -> None:
        self._callbacks.popleft()(reply)
        self._write_waiting()

    def send(self, bodies: Sequence[bytes]) -> None:
        self._waiting += bodies
        self._write_waiting()

    def _write_waiting(self) -> None:
        if self._waiting and not self._callbacks:
            bodies, self._waiting = self._waiting, []
            self.store(bodies)

    @abstractmethod
    def store(self, bodies: Sequence[bytes]) -> None:
        """Write these messages, to be acknowledged together."""


class PullingConsumer(ABC, Generic[Reply]):
    """Requests the next messages before it passes on the last ones.

    A broker may block a pull until there are messages, so acks use another connection.
    """

    def __init__(self, reader: OrderedLink[Reply], settler: OrderedLink[Reply]) -> None:
        self.received: Callable[[list[bytes]], None] = lambda _bodies: None
        self.ended = reader.ended
        self._reader = reader
        self._settler = settler
        self._unsettled = 0
        self._is_reading = False

    @abstractmethod
    def pull(self) -> bytes:
        """A request for the next messages."""

    @abstractmethod
    def take(self, reply: Reply) -> list[bytes]:
        """The bodies in a reply."""

    @abstractmethod
    def acknowledgement(self, count: int) -> bytes:
        """A request that acknowledges the oldest `count` messages; empty if the broker has no acks."""

    @abstractmethod
    async def settled(self) -> None:
        """Return when all acks are as durable as a message. Raises: ConnectionFailed."""

    async def start(self) -> None:
        self._read()

    def _read(self) -> None:
        if not self._is_reading and self._unsettled < _UNSETTLED_MESSAGES:
            self._is_reading = True
            self._reader.write(self.pull(), self._on_reply)

    def _on_reply(self, reply: Reply) -> None:
        self._is_reading = False
        bodies = self.take(reply)
        self._unsettled += len(bodies)
        self._read()
        if bodies:
            self.received(bodies)

    def settle(self, count: int) -> None:
        self._unsettled -= count
        if request := self.acknowledgement(count):
            self._settler.write(request)
        self._read()

    async def close(self) -> None:
        await self._reader.close()
        await self._settler.close()


class OrderedDriver(ProcessDriver):
    """A broker that responds in order."""

    def shapes(self, message_bytes: int) -> Sequence[tuple[int, int]]:
        """Try one batch in flight on each connection: a second one would only wait there."""
        small, large = (max(size // message_bytes, 1) for size in (_SMALL_BYTES, _LARGE_BYTES))
        return ((1, small), (1, large), (4, small), (4, large), (8, small))
