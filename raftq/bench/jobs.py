"""Benchmarks the latency and cost per job, for single sends at a low rate to workers that are waiting.

The sender runs in this process and the workers in others. Both read the system's monotonic clock.
Sends are open-loop: each starts on schedule, whether or not the previous one was acknowledged.
"""

import asyncio
import gc
import math
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Final, NamedTuple

from raftq.bench.brokers.driver import Driver, WorkloadParameters
from raftq.bench.brokers.job_queue import (
    JOB_BYTES,
    DeliveryCheck,
    JobQueue,
    JobSender,
    QueueFeatures,
    job_body,
    job_numbers,
)
from raftq.bench.child import ChildHandle, ParentHandle, child
from raftq.bench.metering import CaseResult, metered
from raftq.bench.results import Measurement, Stopwatch
from raftq.bench.tasks import background, in_batches

JOBS_PER_SECOND: Final = 100
_LENGTH: Final = 3
"""The run lasts this many times `--seconds`: a p99 needs several hundred jobs."""
_WORKERS_PER_PROCESS: Final = 250
_CONNECTING: Final = 20
"""Workers that connect at once."""
_WARM_UP_SECONDS: Final = 1.0
_LAST_SECONDS: Final = 30.0
"""A job that has not arrived this long after the last send is lost."""
_POLL_SECONDS: Final = 0.005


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
    """Measure `work.connections` workers on `work.queues` partitions. `idle` also measures them waiting."""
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
