"""Benchmark cases with large backlogs, for raftq and other brokers.

They measure what queue features cost, and what many failed jobs do to the cluster.
"""

import asyncio
import random
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftq.bench.brokers.broker_processes import ResourceUsage
from raftq.bench.brokers.driver import Driver, NotMeasured, WorkloadParameters
from raftq.bench.brokers.job_queue import (
    JOB_BYTES,
    WAIT_SECONDS,
    DeliveryCheck,
    Failure,
    JobQueue,
    QueueFeatures,
    job_body,
)
from raftq.bench.client_tasks import ParentHandle, child, in_batches
from raftq.bench.metering import CaseResult, metered
from raftq.bench.quiet_queue import QUIET, quiet_sends
from raftq.bench.result_rows import Measurement, Stopwatch

_QUEUE: Final = "backlog"
_DELAY_SECONDS: Final = (1, 5)
_POLL_SECONDS: Final = 0.1


def _options(features: QueueFeatures, numbers: range) -> dict[str, Any]:
    """The `send_many` options of the messages with these numbers."""
    draw = random.Random(numbers.start)
    choices: dict[str, tuple[bool, Callable[[int], object]]] = {
        "keys": (features.key_order, b"%d".__mod__),
        "dedup_id": (features.dedup, b"%d".__mod__),
        "priority": (features.priorities > 1, lambda _: draw.randrange(features.priorities)),
        "delay": (features.delays, lambda _: draw.uniform(*_DELAY_SECONDS)),
    }
    return {name: list(map(value, numbers)) for name, (is_on, value) in choices.items() if is_on}


async def _fill(queue: JobQueue, features: QueueFeatures, messages: int) -> None:
    async def send(numbers: range) -> None:
        await sender.send_many(list(map(job_body, numbers)), **_options(features, numbers))

    async with queue.sender() as sender:
        await in_batches(send, messages, batch=queue.batch_messages(JOB_BYTES), in_flight=2)


async def _drain(queue: JobQueue, check: DeliveryCheck, failure: Failure | None = None) -> Measurement:
    watch = Stopwatch()
    await queue.drain(check, failure)
    return watch.measured(check.jobs, check.jobs * JOB_BYTES)


async def backlog(features: QueueFeatures, broker: Driver, work: WorkloadParameters, _seconds: float) -> CaseResult:
    """Publish `work.backlog` messages, drain them, and restart the nodes."""
    queue = await broker.fresh_job_queue(_QUEUE, features)
    before, empty = await broker.counters(), broker.costs()
    await _fill(queue, features, work.backlog)
    full, check = broker.costs(), DeliveryCheck(work.backlog)
    found = await metered(broker, _drain(queue, check))
    assert found.spent is not None
    drain_cpu = found.spent.cpu_seconds
    fields: dict[str, float] = {
        "drain_cpu_seconds": round(drain_cpu, 2),
        "node_cpu_seconds": round(full.cpu_seconds - empty.cpu_seconds + drain_cpu, 2),
        "elections": (await broker.counters()).elections - before.elections,
    }
    watch = Stopwatch()
    if await broker.restart():
        async with queue.sender() as sender:
            await sender.send(job_body(0))
            fields["restart_seconds"] = round(watch.seconds, 2)
    return CaseResult(found.measured, ResourceUsage(drain_cpu, full.resident_bytes), None, fields | check.fields())


async def _watch(queue: JobQueue, parent: ParentHandle) -> Measurement:
    async with queue.sender() as sender:
        await sender.send(job_body(0))
        parent.ready()
        return await quiet_sends(sender, parent.stopped.done)


async def _until_failed_are_stored(queue: JobQueue, failed: int) -> None:
    """Wait until the broker stores this many failed messages, which it may move in the background."""
    deadline = time.monotonic() + WAIT_SECONDS
    while (held := await queue.count_failed()) != failed:
        if time.monotonic() > deadline:
            raise NotMeasured(f"it holds {held} of {failed} failed messages")
        await asyncio.sleep(_POLL_SECONDS)


async def failed_jobs(failure: Failure, broker: Driver, work: WorkloadParameters, _seconds: float) -> CaseResult:
    """Fail every second message of a backlog, then take a snapshot.

    The latencies are those of a quiet queue in the same group, from the first failure on.
    """
    features = QueueFeatures(failure=failure)
    queue = await broker.fresh_job_queue(_QUEUE, features)
    quiet = await broker.job_queue(QUIET, QueueFeatures(colocate_with=_QUEUE))
    messages = max(work.backlog, 2)
    await _fill(queue, features, messages)
    check, failed, before = DeliveryCheck(messages), messages // 2, await broker.counters()
    async with child(partial(_watch, quiet)) as watcher:
        found = await metered(broker, _drain(queue, check, failure))
        await _until_failed_are_stored(queue, failed)
        grown = (await broker.counters()).memory_bytes - before.memory_bytes
        snapshot_bytes = await broker.snapshot(QUIET)
        waits = (await watcher.result()).latencies
    fields = {
        "elections": (await broker.counters()).elections - before.elections,
        "longest_wait_ms": round(max(waits) * 1_000, 1),
        "bytes_per_failed_message": round(grown / failed),
        "snapshot_bytes_per_failed_message": snapshot_bytes and round(snapshot_bytes / failed, 1),
    }
    return CaseResult(found.measured._replace(latencies=waits), found.spent, None, fields | check.fields())
