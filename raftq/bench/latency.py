"""Benchmarks the end-to-end latency of single messages, at half of the broker's capacity.

1. Find the peak rate from one publisher to one consumer, with 1,000 messages in flight.
2. Send at that rate, evenly spaced. What arrives is the capacity: a broker does less with few
   messages at a time.
3. Send at half of the capacity, evenly spaced, and measure.

Messages are sent unbatched, and the schedule never waits for the broker. Each message carries the
time at which it was due, not the time at which it was written. A stall therefore counts for every
message that it delays, which avoids coordinated omission.
"""

import asyncio
import struct
import time
from typing import Final

from raftq.bench.brokers import load
from raftq.bench.brokers.driver import ConsumerLink, Driver, PublisherLink, WorkloadParameters
from raftq.bench.metering import CaseResult, metered
from raftq.bench.results import Measurement, Stopwatch
from raftq.bench.workloads import WARM_UP_SHARE
from raftq.errors import ConnectionFailed

_SHARE: Final = 0.5
_TICK_SECONDS: Final = 0.001
"""The interval at which due messages are sent."""
_LAST_SECONDS: Final = 30.0
"""How long the last messages may take."""
_DUE: Final = struct.Struct("d")


async def latency(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Time each message from its scheduled send to its receipt."""
    await broker.prepare()
    publisher = await broker.publisher(work)
    try:
        async with load.consumers(broker, 1) as (consumer,):
            pipeline = _Pipeline(publisher, consumer, work)
            await consumer.start()
            peak = await pipeline.saturate(seconds / 4)
            rate = (await pipeline.keep_pace(peak, seconds / 2)).rate
            return await metered(broker, pipeline.keep_pace(rate * _SHARE, seconds), load_per_second=round(rate))
    finally:
        await publisher.close()


class _Pipeline:
    """One publisher and one consumer of a queue."""

    def __init__(self, publisher: PublisherLink, consumer: ConsumerLink, work: WorkloadParameters) -> None:
        assert work.in_flight is not None
        self._publisher = publisher
        self._consumer = consumer
        self._in_flight = work.in_flight
        self._padding = b"x" * (work.message_bytes - _DUE.size)
        self._is_saturated = False
        self._sent = self._received = 0
        self._latencies: list[float] = []
        self._problem: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        consumer.received = self._on_received
        for each in (publisher, consumer):
            each.ended.add_done_callback(lambda ended: load.forward_error(self._problem, ended))

    def _send(self, count: int, due: float) -> None:
        self._sent += count
        self._publisher.send([_DUE.pack(due) + self._padding] * count)

    def _on_received(self, bodies: list[bytes]) -> None:
        now = time.perf_counter()
        self._consumer.settle(len(bodies))
        self._received += len(bodies)
        if self._is_saturated:
            self._send(len(bodies), now)
        else:
            self._latencies += [now - _DUE.unpack_from(body)[0] for body in bodies]

    async def _until_received(self, count: int) -> None:
        """Wait until `count` messages have arrived in all. Raises: ConnectionFailed if that takes too long."""
        deadline = time.perf_counter() + _LAST_SECONDS
        while self._received < count:
            await load.sleep_unless_failed(self._problem, _TICK_SECONDS)
            if time.perf_counter() > deadline:
                missing = count - self._received
                raise ConnectionFailed(f"{missing} messages did not come in {_LAST_SECONDS:g} s")

    async def saturate(self, seconds: float) -> float:
        """Send a message for each that arrives; returns messages per second."""
        self._is_saturated = True
        self._send(self._in_flight, time.perf_counter())
        await self._until_received(self._in_flight)  # New clients are slow at first.
        await load.sleep_unless_failed(self._problem, seconds * WARM_UP_SHARE)
        before, begin = self._received, time.perf_counter()
        await load.sleep_unless_failed(self._problem, seconds * (1 - WARM_UP_SHARE))
        await self._until_received(before + self._in_flight)  # They may arrive in batches.
        rate = (self._received - before) / (time.perf_counter() - begin)
        self._is_saturated = False
        await self._until_received(self._sent)
        return rate

    async def keep_pace(self, rate: float, seconds: float) -> Measurement:
        """Send `rate` messages a second, open-loop, and wait until all have arrived."""
        self._latencies.clear()
        before, watch = self._sent, Stopwatch()
        due = begin = watch.begin
        while due < begin + seconds:
            due = max(due + _TICK_SECONDS, begin + (self._sent - before + 1) / rate)
            if (left := due - time.perf_counter()) > 0:
                # On a thread, because the event loop's own timers are a millisecond coarse.
                await asyncio.to_thread(time.sleep, left)
            self._send(round((due - begin) * rate) - (self._sent - before), due)
        await self._until_received(self._sent)
        count, size = len(self._latencies), len(self._padding) + _DUE.size
        return watch.measured(count, count * size, self._latencies)
