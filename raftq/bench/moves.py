"""Moves a large partition to another group, under a running producer and consumer.

The nodes are restarted after the partition is filled. Otherwise the memory that the filling has
freed would hide what the move needs.
"""

import asyncio
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftq.bench.brokers.job_queue import WAIT_SECONDS
from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.processes import costs_of
from raftq.bench.child import Parent, child
from raftq.bench.failover import gaps
from raftq.bench.metering import Row
from raftq.client.client import AsyncClient
from raftq.errors import RaftqError
from raftq.ids import METADATA_GROUP
from raftq.limits import KIB, MIB

TARGET_MEGABYTES_PER_SECOND: Final = 50
TARGET_PAUSE_MS: Final = 300
TARGET_EXTRA_MEGABYTES: Final = 100

_QUEUE: Final = "moved"
_IN_FLIGHT: Final = 4
_PAUSE_SECONDS: Final = 0.005
"""Between a client's requests, so that the consumer does not drain the backlog."""
_LOOK_SECONDS: Final = 0.05
_MARGIN_SECONDS: Final = 1.0
"""The clients run this long before and after the move."""


class _Traffic(NamedTuple):
    """What one client saw."""

    times: list[float]
    """When each request succeeded, by the system-wide monotonic clock."""
    offsets: list[int]
    errors: list[str]


async def _repeat(request: Callable[[], Awaitable[list[int]]], parent: Parent) -> _Traffic:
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


async def _run_clients(url: str, message_bytes: int, parent: Parent) -> Sequence[_Traffic]:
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


async def fill(client: AsyncClient, queue: str, messages: int, message_bytes: int) -> None:
    """Send random messages in batches of about 1 MiB."""
    batch = max(MIB // message_bytes, 1)
    bodies = [os.urandom(message_bytes) for _ in range(batch)]
    starts = iter(range(0, messages, batch))

    async def publish() -> None:
        for start in starts:
            await client.send_many(queue, bodies[: messages - start])

    await asyncio.gather(*(publish() for _ in range(_IN_FLIGHT)))


def memory_of(process: int) -> tuple[int, int]:
    """A process's resident bytes, and their peak since it started."""
    lines = Path(f"/proc/{process}/status").read_text().splitlines()
    fields = dict(line.split(":", 1) for line in lines)
    return int(fields["VmRSS"].split()[0]) * KIB, int(fields["VmHWM"].split()[0]) * KIB


class ExtraMemory:
    """The most that any node's resident memory has grown."""

    def __init__(self, processes: Sequence[int]) -> None:
        self._before = {process: memory_of(process) for process in processes}
        self.bytes = 0

    def sample(self) -> None:
        for process, (before, earlier_peak) in self._before.items():
            resident, peak = memory_of(process)
            self.bytes = max(self.bytes, (peak if peak > earlier_peak else resident) - before)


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
        await asyncio.sleep(_LOOK_SECONDS)


def _irregular(offsets: list[int]) -> int:
    """The offsets that were skipped or repeated."""
    if not offsets:
        return 0
    distinct = len(set(offsets))
    return len(offsets) - distinct + max(offsets) - min(offsets) + 1 - distinct


async def _measure(broker: Raftq, size: int, message_bytes: int) -> Row:
    messages = max(size // message_bytes, 1)
    async with AsyncClient(broker.nodes.url, timeout=WAIT_SECONDS) as client:
        await client.create_queue(_QUEUE, partitions=1, max_message_bytes=max(message_bytes, MIB))
        await fill(client, _QUEUE, messages, message_bytes)
    await broker.restart()
    await broker.until_balanced()
    async with (
        AsyncClient(broker.nodes.url, timeout=WAIT_SECONDS) as client,
        child(partial(_run_clients, broker.nodes.url, message_bytes)) as clients,
    ):
        await asyncio.sleep(_MARGIN_SECONDS)
        elections = (await broker.counters()).elections
        memory, before = ExtraMemory(broker.process_ids()), costs_of(broker.process_ids())
        begin = time.monotonic()
        await _move(client, memory)
        end, after = time.monotonic(), costs_of(broker.process_ids())
        await asyncio.sleep(_MARGIN_SECONDS)
        memory.sample()
        sent, received = await clients.result()
        elections = (await broker.counters()).elections - elections
    errors = sent.errors + received.errors
    return {
        "case": "move",
        "bytes": messages * message_bytes,
        "message_bytes": message_bytes,
        "seconds": round(end - begin, 2),
        "megabytes_per_second": round(messages * message_bytes / (end - begin) / 1e6, 1),
        "producer_pause_ms": gaps(sent.times, begin, end + _MARGIN_SECONDS)["longest_gap_ms"],
        "consumer_pause_ms": gaps(received.times, begin, end + _MARGIN_SECONDS)["longest_gap_ms"],
        "client_errors": len(errors),
        "first_error": errors[0] if errors else None,
        "skipped_or_repeated": _irregular(sent.offsets) + _irregular(received.offsets),
        "extra_rss_megabytes": round(memory.bytes / 1e6, 1),
        "node_cpu_seconds": round(after.cpu_seconds - before.cpu_seconds, 2),
        "elections": elections,
    }


async def measure(size: int, message_bytes: int) -> Row:
    """Fill a partition on three fresh nodes with `size` bytes of messages, and move it."""
    broker = Raftq()
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as directory:
        try:
            await broker.start(Path(directory))
            return await _measure(broker, size, message_bytes)
        finally:
            await broker.stop()
