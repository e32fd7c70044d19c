"""Benchmarks a standby cluster: its lag under a running producer and consumer, and then its promotion.

Both clusters have three nodes on this machine, and the mirror, which copies from one to the other, runs in a
process of its own.
"""

import asyncio
import os
import time
from functools import partial
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.task_groups import race, shielded
from raftq.bench.brokers.ours import Raftq
from raftq.bench.child import ParentHandle, child
from raftq.bench.clusters import cluster
from raftq.bench.results import Row, percentile
from raftq.bench.tasks import in_batches
from raftq.client.client import AsyncClient
from raftq.copies.standby.mirror import StandbyMirror

_QUEUE: Final = "followed"
_PARTITIONS: Final = 3
_SEND_SECONDS: Final = 0.02
_POLL_SECONDS: Final = 0.05
_DELAYED_AT_ONCE: Final = 1_000
_DAY_SECONDS: Final = 86_400


async def _run_mirror(primary: str, standby: str, parent: ParentHandle) -> int:
    async def stopped() -> None:
        await shielded(parent.stopped)

    async with AsyncClient(primary) as source, AsyncClient(standby) as target:
        mirror = StandbyMirror(source, target, _QUEUE)
        await mirror.run(once=True)
        parent.ready()
        await race([mirror.run, stopped])
        return mirror.progress.generations


async def _run_clients(url: str, rate: int, size: int, parent: ParentHandle) -> tuple[int, list[float]]:
    """Produce and consume. Return the number of messages sent, and the seconds that each ack took."""
    body, sent, acks = os.urandom(size), 0, list[float]()

    async def produce() -> None:
        nonlocal sent
        begin = time.monotonic()
        while not parent.stopped.done():
            if due := min(int((time.monotonic() - begin) * rate) - sent, rate):
                await producer.send_many(_QUEUE, [body] * due)
                sent += due
            await asyncio.sleep(_SEND_SECONDS)

    async def consume() -> None:
        while not parent.stopped.done():
            if messages := await consumer.receive(_QUEUE, max_messages=1_000, wait=1):
                begin = time.monotonic()
                await consumer.ack(messages)
                acks.append(time.monotonic() - begin)

    async with AsyncClient(url) as producer, AsyncClient(url) as consumer:
        parent.ready()
        await asyncio.gather(produce(), consume())
    return sent, acks


async def _send_delayed(client: AsyncClient, messages: int) -> None:
    """Send messages that are due in over a day, each at another time."""

    async def send(numbers: range) -> None:
        delays = [_DAY_SECONDS + number * 7_919 % messages for number in numbers]
        await client.send_many(_QUEUE, [b"later"] * len(numbers), delay=delays)

    await in_batches(send, messages, batch=_DELAYED_AT_ONCE)


async def measure(seconds: float, rate: int, size: int, delayed: int) -> Row:
    """Send `rate` messages of `size` bytes a second to a queue that has `delayed` messages."""
    async with (
        cluster(Raftq()) as source,
        cluster(Raftq()) as target,
        source.setup_client() as primary,
        target.setup_client() as standby,
    ):
        await primary.create_queue(_QUEUE, partitions=_PARTITIONS)
        await _send_delayed(primary, delayed)
        lags = []
        async with child(partial(_run_mirror, source.url, target.url)) as mirror:
            async with child(partial(_run_clients, source.url, rate, size)) as clients:
                until = time.monotonic() + seconds
                while time.monotonic() < until:
                    (row,) = await standby.cluster.standbys()
                    lags.append((row["lag_us"] or 0) / SECOND)
                    await asyncio.sleep(_POLL_SECONDS)
                sent, acks = await clients.result()
            generations = await mirror.result()
        await StandbyMirror(primary, standby, _QUEUE).run(once=True)
        begin = time.monotonic()
        await standby.cluster.promote(_QUEUE, while_copying=True)  # Leaves out the wait for a quiet mirror.
        promotion = time.monotonic() - begin
        ours, theirs = [await each.describe_queue(_QUEUE) for each in (primary, standby)]
    return {
        "messages_per_second": round(sent / seconds),
        "message_bytes": size,
        "delayed": delayed,
        "generations": generations,
        "lag_median_seconds": round(percentile(lags, 0.5), 2),
        "lag_max_seconds": round(max(lags), 2),
        "ack_p99_ms": round(1_000 * percentile(acks or [0.0], 0.99), 1),
        "promotion_seconds": round(promotion, 2),
        "differing_messages": abs(ours.depth - theirs.depth) + abs(ours.counts.settled - theirs.counts.settled),
    }
