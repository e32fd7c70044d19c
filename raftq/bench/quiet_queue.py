"""Benchmarks the send latency of a quiet queue while another queue is flooded, on any broker."""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from raftq.bench.brokers.driver import Driver, WorkloadParameters
from raftq.bench.brokers.job_queue import BATCHES_IN_FLIGHT, JOB_BYTES, JobQueue, QueueFeatures, SingleSender, job_body
from raftq.bench.client_tasks import ParentHandle, background, child
from raftq.bench.metering import CaseResult, metered
from raftq.bench.result_rows import Measurement, Stopwatch, percentile

QUIET: Final = "quiet"
_PAUSE_SECONDS: Final = 0.005
_LENGTH: Final = 2
"""The flood lasts this many times `--seconds`: sends beside it are slower, so there are fewer."""
_RAMP_SECONDS: Final = 1.0
"""The start of a flood is not measured: a quota allows a burst of one second."""


async def quiet_sends(sender: SingleSender, is_over: Callable[[], bool]) -> Measurement:
    """Send one message at a time, with a short pause after each."""
    latencies, body, watch = [], job_body(0), Stopwatch()
    while True:
        sent_at = time.perf_counter()
        await sender.send(body)
        latencies.append(time.perf_counter() - sent_at)
        if is_over():
            break
        await asyncio.sleep(_PAUSE_SECONDS)
    return watch.measured(len(latencies), len(latencies) * JOB_BYTES, latencies)


async def sends_for(sender: SingleSender, seconds: float) -> Measurement:
    end = time.perf_counter() + seconds
    return await quiet_sends(sender, lambda: time.perf_counter() >= end)


async def _flood(queue: JobQueue, message_bytes: int, parent: ParentHandle) -> None:
    bodies = [b"x" * message_bytes] * queue.batch_messages(message_bytes)

    async def publish() -> None:
        while True:
            await sender.send_many(bodies)
            parent.progress.value += len(bodies)

    async with queue.sender() as sender:
        parent.ready()
        async with background(*(publish() for _ in range(BATCHES_IN_FLIGHT))) as tasks:
            await parent.wait_until_stopped(tasks)


async def flood(features: QueueFeatures, broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Time sends to a quiet queue, alone and while another process saturates a second queue."""
    broker.require(features)
    quiet = await broker.fresh_job_queue(QUIET, QueueFeatures())
    flooded = await broker.job_queue("flood", features)
    async with quiet.sender() as sender:
        await sends_for(sender, min(seconds, _RAMP_SECONDS) / 2)
        alone = percentile((await sends_for(sender, seconds)).latencies, 0.99)
        async with child(partial(_flood, flooded, work.message_bytes)) as flooder:
            watch = Stopwatch()
            await sends_for(sender, min(seconds, _RAMP_SECONDS))
            found = await metered(broker, sends_for(sender, _LENGTH * seconds))
            rate = flooder.progress.value / watch.seconds
            await flooder.result()
    fields = {
        "alone_p99_ms": round(alone * 1_000, 3),
        "p99_factor": round(percentile(found.measured.latencies, 0.99) / alone, 2),
        "flood_per_second": round(rate),
    }
    return CaseResult(found.measured, fields=fields)  # The nodes' costs are those of the flood.
