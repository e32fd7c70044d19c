"""Benchmarks fair queues and delivery rates.

It measures a quiet key behind another's backlog, the cost of many keys, and a rate limit across a failover.
Each measurement has three fresh nodes, so that memory freed by one does not hide what the next needs.
"""

import asyncio
import random
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final

from raftq.bench.brokers.broker_processes import ExtraMemory
from raftq.bench.brokers.driver import cluster, queue_name
from raftq.bench.brokers.job_queue import JOB_BYTES
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.client_tasks import background, in_batches, receive_and_ack
from raftq.bench.failover import gaps
from raftq.bench.result_rows import Row, Stopwatch, errors_row
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError

WORKERS: Final = 50

_QUEUE: Final = queue_name(0)
_BODY: Final = b"x" * JOB_BYTES
_BATCH: Final = 1_000
_NEXT_RECEIVE: Final = 10
_WARM_UP_SECONDS: Final = 2
"""The workers spend the first burst in this time, which is not measured."""


@asynccontextmanager
async def _new_queue(**options: Any) -> AsyncIterator[tuple[Raftq, AsyncClient]]:
    """A new cluster with balanced leaders, and a queue with these options."""
    async with cluster(Raftq()) as broker:
        await broker.until_balanced()
        async with broker.setup_client() as client:
            await client.create_queue(_QUEUE, partitions=1, **options)
            yield broker, client


async def _fill(client: AsyncClient, keys: Sequence[bytes | None]) -> None:
    """Send one message for each item."""

    async def send(numbers: range) -> None:
        some = list(keys[numbers.start : numbers.stop])
        await client.send_many(_QUEUE, [_BODY] * len(some), keys=some)

    await in_batches(send, len(keys), batch=_BATCH, in_flight=2)


async def quiet_key(messages: int) -> Row:
    """Send one message behind `messages` of another key, and find it in the next receive."""
    async with _new_queue(fair=True) as (_, client):
        await _fill(client, [b"noisy"] * messages)
        await client.ack(await client.receive(_QUEUE, max_messages=_NEXT_RECEIVE))
        await client.send(_QUEUE, _BODY, key=b"quiet")
        watch = Stopwatch()
        found = await client.receive(_QUEUE, max_messages=_NEXT_RECEIVE)
        seconds = watch.seconds
    positions = [position for position, each in enumerate(found, 1) if each.key == b"quiet"]
    return {
        "quiet_key_position": positions[0] if positions else None,
        "quiet_key_receive_ms": round(seconds * 1_000, 1),
    }


async def _cost(keys: Sequence[bytes], *, fair: bool) -> tuple[float, float, int]:
    """Send and drain a backlog; returns the seconds, the nodes' CPU seconds and a node's growth."""
    async with _new_queue(fair=fair) as (broker, client):
        memory, before, watch = ExtraMemory(broker.process_ids()), broker.costs(), Stopwatch()
        await _fill(client, keys)
        memory.sample()
        await receive_and_ack(client, _QUEUE, len(keys), batch=_BATCH)
        memory.sample()
        return watch.seconds, broker.costs().since(before).cpu_seconds, memory.bytes


async def many_keys(messages: int, keys: int) -> Row:
    """Send and drain the same messages in a plain and in a fair queue.

    The keys are shuffled. In rotation, the fair order would be the order of arrival, which is cheaper.
    """
    names = [b"key-%d" % number for number in range(keys)]
    shuffled = [names[number % keys] for number in range(messages)]
    random.Random(0).shuffle(shuffled)
    costs = {"plain": await _cost(shuffled, fair=False), "fair": await _cost(shuffled, fair=True)}
    row: Row = {}
    for name, (seconds, cpu_seconds, grown) in costs.items():
        row[f"{name}_seconds"] = round(seconds, 2)
        row[f"{name}_node_cpu_seconds"] = round(cpu_seconds, 2)
        row[f"{name}_rss_growth_megabytes"] = round(grown / 1e6, 1)
    (_, plain_cpu, plain_grown), (_, fair_cpu, fair_grown) = costs.values()
    return row | {
        "cpu_ratio": round(fair_cpu / plain_cpu, 2),
        "extra_rss_megabytes": round((fair_grown - plain_grown) / 1e6, 1),
    }


async def _work(client: AsyncClient, handled: list[float], errors: list[str]) -> None:
    """Consume and record the time of each message, until cancelled."""
    while True:
        try:
            async with client.consumer(_QUEUE) as consumer:
                async for message in consumer:
                    handled.append(time.monotonic())
                    await message.ack()
        except RaftqError as error:
            errors.append(repr(error))


def rate_row(handled: list[float], rate: int, *, begin: float, end: float) -> Row:
    """The achieved rate, from the ascending times at which the handlers were called."""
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
    async with _new_queue(delivery_rate=rate) as (broker, client), AsyncExitStack() as stack:
        await _fill(client, [None] * int(2 * rate * (seconds + _WARM_UP_SECONDS + 1)))
        clients = [await stack.enter_async_context(broker.setup_client()) for _ in range(WORKERS)]
        async with background(*(_work(each, handled, errors) for each in clients)):
            await asyncio.sleep(_WARM_UP_SECONDS)
            begin = time.monotonic()
            await asyncio.sleep(seconds / 3)
            await broker.kill_leader()
            await asyncio.sleep(begin + seconds - time.monotonic())
            end = time.monotonic()
    return rate_row(handled, rate, begin=begin, end=end) | errors_row(errors)
