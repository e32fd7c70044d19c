"""How old a message is when its consumer has it, while the broker has half of what it can do.

    the most        messages a second that pass from one publisher to one consumer, while 1,000 are on their
                    way: whenever some arrive, as many are sent
    the load        what passes when so many are sent, but evenly: a broker does less with few at a time
    the latency     when half of the load is sent, evenly too

Rules

1. Each message is sent by itself, as by a program that has one at a time: what a broker does with lists would
   be another load. An even schedule waits for nobody.
2. A message carries the moment at which it was due, not at which it was written. If the broker or the
   client falls behind, that counts for every message that was due meanwhile, not only for the one
   that waited (else known as coordinated omission).
"""

import asyncio
import struct
import time
from typing import Final

from raftq.bench.brokers import load
from raftq.bench.brokers.peer import Consumer, Peer, Publisher, Work
from raftq.bench.metering import Found, metered
from raftq.bench.workloads import WARM, Measured, cpu_seconds
from raftq.errors import ConnectionFailed

_SHARE: Final = 0.5
_TICK_SECONDS: Final = 0.001
"""What is due is sent so often."""
_LAST_SECONDS: Final = 30.0
"""How long the last messages may take."""
_DUE: Final = struct.Struct("d")


async def latency(peer: Peer, work: Work, seconds: float) -> Found:
    """From when a message was due to its receipt, at half of the broker's own load."""
    await peer.prepare()
    publisher = await peer.publisher(work)
    try:
        async with load.consumers(peer, 1) as (consumer,):
            line = _Line(publisher, consumer, work)
            await consumer.start()
            most = await line.saturate(seconds / 4)
            passed = await line.keep_pace(most, seconds / 2)
            rate = passed.messages / passed.seconds
            return await metered(
                peer, line.keep_pace(rate * _SHARE, seconds), load_per_second=round(rate)
            )
    finally:
        await publisher.close()


class _Line:
    """One publisher, the queue, one consumer."""

    def __init__(self, publisher: Publisher, consumer: Consumer, work: Work) -> None:
        assert work.in_flight is not None
        self._publisher = publisher
        self._consumer = consumer
        self._in_flight = work.in_flight
        self._padding = b"x" * (work.message_bytes - _DUE.size)
        self._is_saturated = False
        self._sent = self._received = 0
        self._latencies: list[float] = []
        self._problem: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        consumer.received = self._heard
        for each in (publisher, consumer):
            each.ended.add_done_callback(lambda ended: load.pass_on(self._problem, ended))

    def _send(self, count: int, due: float) -> None:
        self._sent += count
        self._publisher.send([_DUE.pack(due) + self._padding] * count)

    def _heard(self, bodies: list[bytes]) -> None:
        now = time.perf_counter()
        self._consumer.settle(len(bodies))
        self._received += len(bodies)
        if self._is_saturated:
            self._send(len(bodies), now)
        else:
            self._latencies += [now - _DUE.unpack_from(body)[0] for body in bodies]

    async def _go_on(self, seconds: float) -> None:
        """Raises: ConnectionFailed when a connection ends."""
        await asyncio.wait([self._problem], timeout=seconds)
        if self._problem.done():
            self._problem.result()

    async def _until_received(self, count: int) -> None:
        """Raises: ConnectionFailed when so many do not come."""
        deadline = time.perf_counter() + _LAST_SECONDS
        while self._received < count:
            await self._go_on(_TICK_SECONDS)
            if time.perf_counter() > deadline:
                missing = count - self._received
                raise ConnectionFailed(f"{missing} messages did not come in {_LAST_SECONDS:g} s")

    async def saturate(self, seconds: float) -> float:
        """Messages a second, when there is always one more to send."""
        self._is_saturated = True
        self._send(self._in_flight, time.perf_counter())
        await self._go_on(seconds * WARM)
        before, begin = self._received, time.perf_counter()
        await self._go_on(seconds * (1 - WARM))
        await self._until_received(before + self._in_flight)  # Whole lists may pass at once.
        rate = (self._received - before) / (time.perf_counter() - begin)
        self._is_saturated = False
        await self._until_received(self._sent)
        return rate

    async def keep_pace(self, rate: float, seconds: float) -> Measured:
        """Send so many messages a second, whatever becomes of them; until all have come."""
        self._latencies.clear()
        before, cpu, begin = self._sent, cpu_seconds(), time.perf_counter()
        due = begin
        while due < begin + seconds:
            due = max(due + _TICK_SECONDS, begin + (self._sent - before + 1) / rate)
            if (left := due - time.perf_counter()) > 0:
                # On a thread, because the event loop's own timers are a millisecond coarse.
                await asyncio.to_thread(time.sleep, left)
            self._send(round((due - begin) * rate) - (self._sent - before), due)
        await self._until_received(self._sent)
        count, spent = len(self._latencies), time.perf_counter() - begin
        size = len(self._padding) + _DUE.size
        return Measured(count, count * size, spent, cpu_seconds() - cpu, self._latencies)
