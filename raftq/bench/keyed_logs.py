"""The benchmarks of a log with indexed keys: conditional appends, reads by key, and memory per key."""

import time
from statistics import median
from typing import Final

from raftq.bench.brokers import load_generation
from raftq.bench.brokers.driver import Driver, NotMeasured, WorkloadParameters, queue_name
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.client_tasks import in_batches
from raftq.bench.metering import CaseResult, metered, until_idle
from raftq.bench.result_rows import Measurement, Stopwatch
from raftq.bench.throughput import WARM_UP_SHARE, publish
from raftq.client.client import AsyncClient
from raftq.errors import Corrupted

KEY_MESSAGES: Final = 10
GROWTH: Final = 100
_LOG: Final = queue_name(0)
_BATCH: Final = 1_000
_STRIDE: Final = 1_000_003
"""A prime, so that successive reads visit all keys, far apart."""


async def appends(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Measure writers that each append to their own key, expecting its last version, and then plain sends."""
    await broker.prepare_log()
    async with load_generation.publishing(broker, work._replace(is_conditional=True)) as writers:
        await writers.measure(seconds * WARM_UP_SHARE, at_least=work.connections)
        result = await metered(broker, writers.measure(seconds * (1 - WARM_UP_SHARE), at_least=1))
    plain = await publish(broker, work, seconds)
    return result.adding(plain_share=round(result.measured.rate / plain.measured.rate, 2))


def _client(broker: Driver) -> AsyncClient:
    if not isinstance(broker, Raftq):
        raise NotMeasured("this workload has a driver only for raftq")
    return broker.setup_client()


async def _fill(client: AsyncClient, work: WorkloadParameters, messages: int, keys: int) -> Measurement:
    """Send messages whose keys rotate, so that the messages of each are spread over the whole log."""
    body, watch = bytes(work.message_bytes), Stopwatch()

    async def send(numbers: range) -> None:
        names = [b"%010d" % (number % keys) for number in numbers]
        await client.send_many(_LOG, [body] * len(names), keys=names)

    await in_batches(send, messages, batch=_BATCH, in_flight=4)
    return watch.measured(messages, messages * len(body))


async def _read(client: AsyncClient, work: WorkloadParameters, keys: int, seconds: float) -> Measurement:
    watch, latencies = Stopwatch(), list[float]()
    while not latencies or watch.seconds < seconds:
        key, began = b"%010d" % (len(latencies) * _STRIDE % keys), time.perf_counter()
        found = len((await client.read_key(_LOG, key)).messages)
        latencies.append(time.perf_counter() - began)
        if found != KEY_MESSAGES:
            raise Corrupted(f"key {key!r} has {found} of its {KEY_MESSAGES} messages")
    count = len(latencies) * KEY_MESSAGES
    return watch.measured(count, count * work.message_bytes, latencies)


async def key_reads(broker: Driver, work: WorkloadParameters, seconds: float) -> CaseResult:
    """Read keys of ten messages in a log of the backlog's length, and in a hundredth of it."""
    medians = []
    for messages in (work.backlog // GROWTH, work.backlog):
        keys = max(messages // KEY_MESSAGES, 1)
        async with _client(broker) as client:
            await broker.prepare_log()
            await _fill(client, work, keys * KEY_MESSAGES, keys)
            first = await _read(client, work, keys, 0)
            await until_idle(broker)  # The index is still being merged.
            result = await metered(broker, _read(client, work, keys, seconds))
        medians.append(median(result.measured.latencies))
    return result.adding(
        backlog=work.backlog,
        first_read_ms=round(first.seconds * 1_000, 3),
        short_log_p50_ms=round(medians[0] * 1_000, 3),
        length_factor=round(medians[1] / medians[0], 2),
    )


async def key_memory(broker: Driver, work: WorkloadParameters, _seconds: float) -> CaseResult:
    """Measure a node's growth while each message has a new key. As many with one key fill its caches first."""
    async with _client(broker) as client:
        await broker.prepare_log()
        await _fill(client, work, work.backlog, 1)
        before = broker.costs().resident_bytes
        result = await metered(broker, _fill(client, work, work.backlog, work.backlog))
    grown = broker.costs().resident_bytes - before
    return result.adding(bytes_per_key=round(grown / work.backlog, 1))
