"""Generates the benchmarks' load: publishes and drains through any broker's driver.

Where a Python client would be the limit, `reported_rate` runs the broker's own load generator instead. The other
functions raise ConnectionFailed when a connection ends.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from statistics import median
from typing import Final

from raftq.bench.brokers.broker_processes import run_tool
from raftq.bench.brokers.driver import ConsumerLink, Driver, NotMeasured, PublisherLink, WorkloadParameters
from raftq.bench.result_rows import Measurement, Stopwatch
from raftq.errors import ConnectionFailed

_TRIAL_SHARE: Final = 0.5
_TRIAL_SECONDS_MAX: Final = 1.0
_POLL_SECONDS: Final = 0.01


class PublishLoad:
    """Keeps a constant number of messages in flight, until it is stopped."""

    def __init__(self, publishers: Sequence[PublisherLink], work: WorkloadParameters) -> None:
        assert work.in_flight is not None, "call tune() first"
        in_flight = work.in_flight
        self.acknowledged = 0
        self.latencies: list[float] = []
        """Seconds from each message to its acknowledgement; only with one in flight per connection."""
        self._message_bytes = work.message_bytes
        self._body = bytes(work.message_bytes) if work.one_by_one else None
        self._is_single = in_flight == 1
        self._is_on = True
        self.window = self._outstanding = len(publishers) * in_flight
        self._finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sent_at: dict[PublisherLink, float] = {}
        for publisher in publishers:
            publisher.acknowledged = partial(self._on_acknowledged, publisher)
            publisher.ended.add_done_callback(partial(forward_error, self._finished))
            self._sent_at[publisher] = time.perf_counter()
            self._publish(publisher, in_flight)

    def _publish(self, publisher: PublisherLink, count: int) -> None:
        if self._body is None:
            publisher.publish(count)
        else:
            publisher.send([self._body] * count)

    def _on_acknowledged(self, publisher: PublisherLink, count: int) -> None:
        self.acknowledged += count
        if self._is_single:
            now = time.perf_counter()
            self.latencies.append(now - self._sent_at[publisher])
            self._sent_at[publisher] = now
        if self._is_on:
            self._publish(publisher, count)
            return
        self._outstanding -= count
        if not self._outstanding and not self._finished.done():
            self._finished.set_result(None)

    async def run(self, seconds: float) -> None:
        await sleep_unless_failed(self._finished, seconds)

    async def measure(self, seconds: float, *, at_least: int = 0) -> Measurement:
        """Count acknowledged messages for that time, and then until there are `at_least`."""
        self.latencies.clear()
        before, watch = self.acknowledged, Stopwatch()
        await self.run(seconds)
        while (count := self.acknowledged - before) < at_least:
            await self.run(_POLL_SECONDS)
        measured = watch.measured(count, count * self._message_bytes)
        return measured._replace(latencies=list(self.latencies))

    async def stop(self) -> None:
        """Stop publishing, and wait for the messages in flight."""
        self._is_on = False
        await self._finished


@asynccontextmanager
async def publishing(broker: Driver, work: WorkloadParameters) -> AsyncIterator[PublishLoad]:
    """Publish for the length of the block."""
    opened: list[PublisherLink] = []
    try:
        for number in range(work.connections):
            if work.is_conditional:
                opened.append(await broker.appender(work.message_bytes, f"key{number}"))
            else:
                opened.append(await broker.publisher(work, number % work.queues))
        load = PublishLoad(opened, work)
        yield load
        await load.stop()
    finally:
        await asyncio.gather(*(each.close() for each in opened))


async def tune(broker: Driver, work: WorkloadParameters, seconds: float) -> WorkloadParameters:
    """Choose the broker's best connections and messages in flight, unless the work sets them."""
    if work.in_flight is not None:
        return work
    shapes = [
        work._replace(connections=connections, in_flight=in_flight)
        for connections, in_flight in broker.shapes(work.message_bytes)
    ]
    if len(shapes) == 1:
        return shapes[0]
    rates = dict.fromkeys(shapes, 0.0)
    for tried in (*shapes, *shapes):  # A fresh broker is slow at first.
        await broker.prepare()
        async with publishing(broker, tried) as load:
            # The first window was sent before the clock started, which would favor large ones.
            await load.measure(0, at_least=load.window)
            found = await load.measure(min(seconds * _TRIAL_SHARE, _TRIAL_SECONDS_MAX))
        rates[tried] = max(rates[tried], found.rate)
    return max(rates, key=rates.__getitem__)


async def fill(broker: Driver, work: WorkloadParameters, messages: int) -> None:
    """Replace the queue with one that has at least `messages`."""
    await broker.prepare()
    async with publishing(broker, work) as load:
        await load.measure(0, at_least=messages)


@asynccontextmanager
async def consumers(broker: Driver, count: int) -> AsyncIterator[list[ConsumerLink]]:
    """Connect consumers of the first queue for the length of the block, without starting them."""
    opened: list[ConsumerLink] = []
    try:
        for _ in range(count):
            opened.append(await (broker.shared_consumer() if count > 1 else broker.consume()))
        yield opened
    finally:
        for each in opened:
            await each.close()


async def drain(opened: Sequence[ConsumerLink], messages: int) -> Measurement:
    """Receive and acknowledge at least `messages` in total."""
    finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    received = size = 0

    def on_received(consumer: ConsumerLink, bodies: list[bytes]) -> None:
        nonlocal received, size
        consumer.settle(len(bodies))
        received += len(bodies)
        size += sum(map(len, bodies))
        if received >= messages and not finished.done():
            finished.set_result(None)

    watch = Stopwatch()
    for each in opened:
        each.received = partial(on_received, each)
        each.ended.add_done_callback(partial(forward_error, finished))
        await each.start()
    await finished
    for each in opened:
        await each.settled()
    return watch.measured(received, size)


async def sleep_unless_failed(failure: asyncio.Future[None], seconds: float) -> None:
    """Sleep for `seconds`, but raise the error of `failure` as soon as it has one."""
    await asyncio.wait([failure], timeout=seconds)
    if failure.done():
        failure.result()


def forward_error(waiting: asyncio.Future[None], ended: asyncio.Future[None]) -> None:
    """Fail `waiting` with the error that ended a connection. Closing one is not an error."""
    if not waiting.done() and not ended.cancelled():
        waiting.set_exception(ended.exception() or ConnectionFailed("a connection ended"))


async def reported_rate(command: Sequence[str], pattern: str) -> float:
    """Run a load generator and return its rate; `pattern` captures one from a line of output.

    Of periodic reports the first half is warm-up, and the median of the rest counts.

    Raises: NotMeasured if it fails or reports no rate.
    """
    status, output = await run_tool(command)
    rates = [float(rate.replace(",", "")) for rate in re.findall(pattern, output, re.MULTILINE)]
    if status or not rates:
        raise NotMeasured(f"its load generator reported no rate: {output[-200:]!r}")
    return median(rates[len(rates) // 2 :])
