"""Fair queues and delivery rates: a quiet key behind a backlog, the cost of many keys, and a failover.

Each measurement has three fresh nodes, so that memory freed by one does not hide what the next needs.
"""

import asyncio
import random
import tempfile
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

from raftq.bench.brokers.job_queue import JOB_BYTES, WAIT_SECONDS
from raftq.bench.brokers.ours import Raftq, queue_name
from raftq.bench.brokers.processes import costs_of
from raftq.bench.failover import gaps
from raftq.bench.metering import Row
from raftq.bench.moves import ExtraMemory
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError

TARGET_CPU_RATIO: Final = 5
TARGET_EXTRA_MEGABYTES: Final = 100
TARGET_RATE_ERROR_PERCENT: Final = 5
WORKERS: Final = 50

_QUEUE: Final = queue_name(0)
_BODY: Final = b"x" * JOB_BYTES
_BATCH: Final = 1_000
_IN_FLIGHT: Final = 2
_NEXT_RECEIVE: Final = 10
_WARM_UP_SECONDS: Final = 2
"""The workers spend the first burst in this time, which is not measured."""


class _Cost(NamedTuple):
    """Of sending and draining a backlog."""

    cpu_seconds: float
    """Of all nodes together."""
    memory_bytes: int
    """The most that a node has grown."""
    seconds: float


@asynccontextmanager
async def _fresh_cluster() -> AsyncIterator[tuple[Raftq, AsyncClient]]:
    broker = Raftq()
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as directory:
        try:
            await broker.start(Path(directory))
            await broker.until_balanced()
            async with AsyncClient(broker.nodes.url, timeout=WAIT_SECONDS) as client:
                yield broker, client
        finally:
            await broker.stop()


async def _fill(client: AsyncClient, keys: Sequence[bytes | None]) -> None:
    """Send one message for each item."""
    starts = iter(range(0, len(keys), _BATCH))

    async def publish() -> None:
        for start in starts:
            some = list(keys[start : start + _BATCH])
            await client.send_many(_QUEUE, [_BODY] * len(some), keys=some)

    await asyncio.gather(*(publish() for _ in range(_IN_FLIGHT)))


async def _drain(client: AsyncClient, messages: int) -> None:
    while messages > 0:
        found = await client.receive(_QUEUE, max_messages=_BATCH, wait=WAIT_SECONDS / 2)
        if not found:
            raise RaftqError(f"{messages} messages were not delivered")
        await client.ack(found)
        messages -= len(found)


async def quiet_key(messages: int) -> Row:
    """Send one message behind `messages` of another key, and find it in the next receive."""
    async with _fresh_cluster() as (_, client):
        await client.create_queue(_QUEUE, partitions=1, fair=True)
        await _fill(client, [b"noisy"] * messages)
        await client.ack(await client.receive(_QUEUE, max_messages=_NEXT_RECEIVE))
        await client.send(_QUEUE, _BODY, key=b"quiet")
        begin = time.perf_counter()
        found = await client.receive(_QUEUE, max_messages=_NEXT_RECEIVE)
        seconds = time.perf_counter() - begin
    places = [place for place, each in enumerate(found, 1) if each.key == b"quiet"]
    return {
        "quiet_key_position": places[0] if places else None,
        "quiet_key_receive_ms": round(seconds * 1_000, 1),
    }


async def _cost(keys: Sequence[bytes], *, fair: bool) -> _Cost:
    async with _fresh_cluster() as (broker, client):
        await client.create_queue(_QUEUE, partitions=1, fair=fair)
        memory, before = ExtraMemory(broker.process_ids()), costs_of(broker.process_ids())
        begin = time.perf_counter()
        await _fill(client, keys)
        memory.sample()
        await _drain(client, len(keys))
        memory.sample()
        spent = costs_of(broker.process_ids()).cpu_seconds - before.cpu_seconds
        return _Cost(spent, memory.bytes, time.perf_counter() - begin)


async def many_keys(messages: int, keys: int) -> Row:
    """Send and drain the same messages in a plain and in a fair queue.

    The keys are shuffled. In rotation, the fair order would be the order of arrival, which is cheaper.
    """
    names = [b"key-%d" % number for number in range(keys)]
    shuffled = [names[number % keys] for number in range(messages)]
    random.Random(0).shuffle(shuffled)
    costs = {"plain": await _cost(shuffled, fair=False), "fair": await _cost(shuffled, fair=True)}
    row: Row = {}
    for name, cost in costs.items():
        row[f"{name}_seconds"] = round(cost.seconds, 2)
        row[f"{name}_node_cpu_seconds"] = round(cost.cpu_seconds, 2)
        row[f"{name}_rss_growth_megabytes"] = round(cost.memory_bytes / 1e6, 1)
    plain, fair = costs.values()
    return row | {
        "cpu_ratio": round(fair.cpu_seconds / plain.cpu_seconds, 2),
        "extra_rss_megabytes": round((fair.memory_bytes - plain.memory_bytes) / 1e6, 1),
    }


async def _work(client: AsyncClient, handled: list[float], errors: list[str]) -> None:
    """Until it is cancelled."""
    while True:
        try:
            async with client.consumer(_QUEUE) as consumer:
                async for message in consumer:
                    handled.append(time.monotonic())
                    await message.ack()
        except RaftqError as error:
            errors.append(repr(error))


def rate_row(handled: list[float], rate: int, *, begin: float, end: float) -> Row:
    """Judge the ascending times at which the handlers were called."""
    measured = handled[bisect_left(handled, begin) : bisect_left(handled, end)]
    achieved = len(measured) / (end - begin)
    seconds = (bisect_left(measured, first + 1) - at for at, first in enumerate(measured))
    return {
        "achieved_rate": round(achieved, 1),
        "rate_error_percent": round(100 * (achieved - rate) / rate, 2),
        "busiest_second": max(seconds, default=0),
        "longest_gap_ms": gaps([begin, *measured, end], begin, end)["longest_gap_ms"],
    }


async def limited_rate(rate: int, seconds: float) -> Row:
    """Count what the workers handle in `seconds`. The queue's leader is killed after a third."""
    handled: list[float] = []
    errors: list[str] = []
    async with _fresh_cluster() as (broker, client), AsyncExitStack() as stack:
        await client.create_queue(_QUEUE, partitions=1, delivery_rate=rate)
        await _fill(client, [None] * int(2 * rate * (seconds + _WARM_UP_SECONDS + 1)))
        clients = [
            await stack.enter_async_context(AsyncClient(broker.nodes.url, timeout=WAIT_SECONDS))
            for _ in range(WORKERS)
        ]
        workers = [asyncio.create_task(_work(each, handled, errors)) for each in clients]
        try:
            await asyncio.sleep(_WARM_UP_SECONDS)
            begin = time.monotonic()
            await asyncio.sleep(seconds / 3)
            await broker.kill_leader()
            await asyncio.sleep(begin + seconds - time.monotonic())
            end = time.monotonic()
        finally:
            for worker in workers:
                worker.cancel()
            await asyncio.gather(*workers, return_exceptions=True)
    failures = {"client_errors": len(errors), "first_error": errors[0] if errors else None}
    return rate_row(handled, rate, begin=begin, end=end) | failures
