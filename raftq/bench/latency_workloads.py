"""Benchmarks the latency of single messages: at half of a broker's capacity, and as jobs for waiting workers."""

import asyncio
import gc
import math
import struct
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Final, NamedTuple

from raftq.bench.brokers import load_generation
from raftq.bench.brokers.driver import ConsumerLink, Driver, PublisherLink, WorkloadParameters
from raftq.bench.brokers.job_queue import (
    JOB_BYTES,
    DeliveryCheck,
    JobQueue,
    JobSender,
    QueueFeatures,
    job_body,
    job_numbers,
)
from raftq.bench.client_tasks import ChildHandle, ParentHandle, background, child, in_batches
from raftq.bench.metering import CaseResult, metered
from raftq.bench.result_rows import Measurement, Stopwatch
from raftq.bench.throughput import WARM_UP_SHARE
from raftq.errors import ConnectionFailed

_SHARE: Final = 0.5
_TICK_SECONDS: Final = 0.001
"""The interval at which due messages are sent."""
_LAST_SECONDS: Final = 30.0
"""How long the last messages may take."""
_DUE: Final = struct.Struct("d")

JOBS_PER_SECOND: Final = 100
_LENGTH: Final = 3
"""The run lasts this many times `--seconds`: a p99 needs several hundred jobs."""
_WORKERS_PER_PROCESS: Final = 250
_CONNECTING: Final = 20
"""Workers that connect at once."""
_WARM_UP_SECONDS: Final = 1.0
_POLL_SECONDS: Final = 0.005


async def latency(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Time each message from its scheduled send to its receipt.

    1. Find the peak rate from one publisher to one consumer, with 1,000 messages in flight.
    2. Send at that rate, evenly spaced. What arrives is the capacity: a broker does less with few
       messages at a time.
    3. Send at half of the capacity, evenly spaced, and measure.

    Messages are sent unbatched, and the schedule never waits for the broker. Each message carries the
    time at which it was due, not the time at which it was written. A stall therefore counts for every
    message that it delays, which avoids coordinated omission.
    """
    await broker.prepare()
    publisher = await broker.publisher(work)
    try:
        async with load_generation.consumers(broker, 1) as (consumer,):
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
            each.ended.add_done_callback(lambda ended: load_generation.forward_error(self._problem, ended))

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
            await load_generation.sleep_unless_failed(self._problem, _TICK_SECONDS)
            if time.perf_counter() > deadline:
                missing = count - self._received
                raise ConnectionFailed(f"{missing} messages did not come in {_LAST_SECONDS:g} s")

    async def saturate(self, seconds: float) -> float:
        """Send a message for each that arrives; returns messages per second."""
        self._is_saturated = True
        self._send(self._in_flight, time.perf_counter())
        await self._until_received(self._in_flight)  # New clients are slow at first.
        await load_generation.sleep_unless_failed(self._problem, seconds * WARM_UP_SHARE)
        before, begin = self._received, time.perf_counter()
        await load_generation.sleep_unless_failed(self._problem, seconds * (1 - WARM_UP_SHARE))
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


class _HandledJobs(NamedTuple):
    """The jobs that the workers of one process handled."""

    bodies: list[bytes]
    times: list[float]
    cpu_share: float


async def _workers(queue: JobQueue, numbers: range, parent: ParentHandle) -> _HandledJobs:
    bodies: list[bytes] = []
    times: list[float] = []

    def handle(body: bytes) -> None:
        times.append(time.monotonic())
        bodies.append(body)
        parent.progress.value += 1

    async def connect(batch: range) -> None:
        ready = asyncio.get_running_loop().create_future()
        work = queue.work(numbers[batch.start], handle, partial(ready.set_result, None))
        tasks.append(task := asyncio.create_task(work))
        done, _ = await asyncio.wait([ready, task], return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()

    async with background() as tasks:
        await in_batches(connect, len(numbers), batch=1, in_flight=_CONNECTING)
        gc.disable()  # Real workers have a process each, and do not pause for each other's objects.
        parent.ready()
        watch = Stopwatch()
        await parent.wait_until_stopped(tasks)
        return _HandledJobs(bodies, times, watch.cpu_seconds / watch.seconds)


async def _send(
    sender: JobSender, jobs: int, sent: list[float], processes: Sequence[ChildHandle[_HandledJobs]]
) -> Measurement:
    """Send more jobs, append their times to `sent`, and wait until the workers have them."""

    async def send() -> None:
        body = job_body(len(sent))
        sent.append(time.monotonic())
        await sender.send(body)

    watch = Stopwatch()
    async with background() as tasks:
        for number in range(jobs):
            await asyncio.sleep((number + 1) / JOBS_PER_SECOND - watch.seconds)
            tasks.append(asyncio.create_task(send()))
        await asyncio.gather(*tasks)
    deadline = time.monotonic() + _LAST_SECONDS
    while sum(each.progress.value for each in processes) < len(sent):
        if time.monotonic() > deadline:
            break
        await asyncio.sleep(_POLL_SECONDS)
    return watch.measured(jobs, jobs * JOB_BYTES)


async def idle_share(broker: Driver, seconds: float) -> float:
    """The cores that the nodes use during the next `seconds`."""
    before, watch = broker.costs(), Stopwatch()
    await asyncio.sleep(seconds)
    return round(broker.costs().since(before).cpu_seconds / watch.seconds, 4)


async def jobs(broker: Driver, work: WorkloadParameters, seconds: float, *, idle: bool = False) -> CaseResult:
    """Measure `work.connections` workers on `work.queues` partitions. `idle` also measures them waiting.

    The sender runs in this process and the workers in others. Both read the system's monotonic clock.
    Sends are open-loop: each starts on schedule, whether or not the previous one was acknowledged.
    """
    queue = await broker.fresh_job_queue("jobs", QueueFeatures(partitions=work.queues))
    if work.queues > 1 or idle:  # A leadership transfer would make every worker reconnect.
        await broker.until_balanced()
    count = math.ceil(work.connections / _WORKERS_PER_PROCESS)
    sent: list[float] = []
    async with AsyncExitStack() as stack:
        processes = [
            await stack.enter_async_context(child(partial(_workers, queue, range(first, work.connections, count))))
            for first in range(count)
        ]
        sender = await stack.enter_async_context(queue.sender())
        warm_up = round(JOBS_PER_SECOND * min(seconds, _WARM_UP_SECONDS))
        await _send(sender, warm_up, sent, processes)
        before = await broker.counters()
        total = round(JOBS_PER_SECOND * _LENGTH * seconds)
        found = await metered(broker, _send(sender, total, sent, processes))
        entries = (await broker.counters()).entries - before.entries
        fields = {"workers": work.connections, "entries_per_message": round(entries / total, 2)}
        if idle:
            fields["idle_cpu_share"] = await idle_share(broker, _LENGTH * seconds)
        results = [await each.result() for each in processes]
    check, latencies = DeliveryCheck(len(sent)), []
    for handled in results:
        numbers = job_numbers(handled.bodies)
        check.add(numbers)
        arrivals = zip(numbers, handled.times, strict=True)
        latencies += [at - sent[number] for number, at in arrivals if number >= warm_up]
    fields["worker_share"] = round(max(handled.cpu_share for handled in results), 2)
    measured = found.measured._replace(latencies=latencies)
    return found._replace(measured=measured).adding(**fields, **check.fields())
