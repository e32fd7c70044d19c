"""Benchmarks the move of a large partition to another Raft group, under a running producer and consumer.

The nodes are restarted after the partition is filled. Otherwise the memory that the filling has
freed would hide what the move needs.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from raftq.base.ids import METADATA_GROUP
from raftq.bench.brokers.job_queue import WAIT_SECONDS
from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.processes import ExtraMemory
from raftq.bench.child import ParentHandle, child
from raftq.bench.clusters import cluster
from raftq.bench.failover import gaps
from raftq.bench.results import Row, errors_row
from raftq.bench.tasks import create_filled
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError

_QUEUE: Final = "moved"
_PAUSE_SECONDS: Final = 0.005
"""The pause between a client's requests, so that the consumer does not drain the backlog."""
_POLL_SECONDS: Final = 0.05
_MARGIN_SECONDS: Final = 1.0
"""The clients run this long before and after the move."""


class _Traffic(NamedTuple):
    """What one client saw."""

    times: list[float]
    """When each request succeeded, by the system-wide monotonic clock."""
    offsets: list[int]
    errors: list[str]


async def _repeat(request: Callable[[], Awaitable[list[int]]], parent: ParentHandle) -> _Traffic:
    seen = _Traffic([], [], [])
    while not parent.stopped.done():
        try:
            seen.offsets.extend(await request())
            seen.times.append(time.monotonic())
        except RaftqError as error:
            seen.errors.append(repr(error))
        await asyncio.sleep(_PAUSE_SECONDS)
    seen.times.append(time.monotonic())
    return seen


async def _run_clients(url: str, message_bytes: int, parent: ParentHandle) -> Sequence[_Traffic]:
    body = os.urandom(message_bytes)

    async def produce() -> list[int]:
        return [(await producer.send(_QUEUE, body)).offset]

    async def consume() -> list[int]:
        messages = await consumer.receive(_QUEUE, wait=WAIT_SECONDS)
        await consumer.ack(messages)
        return [message.offset for message in messages]

    async with AsyncClient(url) as producer, AsyncClient(url) as consumer:
        await produce()
        await consume()
        parent.ready()
        return await asyncio.gather(_repeat(produce, parent), _repeat(consume, parent))


async def _move(client: AsyncClient, memory: ExtraMemory) -> None:
    """Move the partition to any other group, and wait until both groups have finished."""
    (partition,) = (await client.describe_queue(_QUEUE)).partitions
    groups = {each["group"] for each in (await client.status())["groups"]}
    target = min(groups - {METADATA_GROUP, partition.group})
    await client.cluster.move_partition(_QUEUE, 0, target, wait=False)
    while True:
        memory.sample()
        (found,) = await client.cluster.partition_moves(_QUEUE)
        if found["phase"] == "cancelled":
            raise RaftqError(f"the move was cancelled: {found['note']}")
        if found["finished"]:
            return
        await asyncio.sleep(_POLL_SECONDS)


def _irregular(offsets: list[int]) -> int:
    """The offsets that were skipped or repeated."""
    if not offsets:
        return 0
    distinct = len(set(offsets))
    return len(offsets) - distinct + max(offsets) - min(offsets) + 1 - distinct


async def _measure(broker: Raftq, messages: int, message_bytes: int) -> Row:
    async with broker.setup_client() as client:
        await create_filled(client, _QUEUE, messages, message_bytes, partitions=1)
    await broker.restart()
    await broker.until_balanced()
    async with broker.setup_client() as client, child(partial(_run_clients, broker.url, message_bytes)) as clients:
        await asyncio.sleep(_MARGIN_SECONDS)
        elections = (await broker.counters()).elections
        memory, before = ExtraMemory(broker.process_ids()), broker.costs()
        begin = time.monotonic()
        await _move(client, memory)
        end, after = time.monotonic(), broker.costs()
        await asyncio.sleep(_MARGIN_SECONDS)
        memory.sample()
        sent, received = await clients.result()
        elections = (await broker.counters()).elections - elections
    return {
        "bytes": messages * message_bytes,
        "message_bytes": message_bytes,
        "seconds": round(end - begin, 2),
        "megabytes_per_second": round(messages * message_bytes / (end - begin) / 1e6, 1),
        "producer_pause_ms": gaps(sent.times, begin, end + _MARGIN_SECONDS)["longest_gap_ms"],
        "consumer_pause_ms": gaps(received.times, begin, end + _MARGIN_SECONDS)["longest_gap_ms"],
        **errors_row(sent.errors + received.errors),
        "skipped_or_repeated": _irregular(sent.offsets) + _irregular(received.offsets),
        "extra_rss_megabytes": round(memory.bytes / 1e6, 1),
        "node_cpu_seconds": round(after.cpu_seconds - before.cpu_seconds, 2),
        "elections": elections,
    }


async def measure(size: int, message_bytes: int) -> Row:
    """Fill a partition on three fresh nodes with `size` bytes of messages, and move it."""
    async with cluster(Raftq()) as broker:
        return await _measure(broker, max(size // message_bytes, 1), message_bytes)
