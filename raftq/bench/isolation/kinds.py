"""The kinds of noisy neighbour in `raftq bench neighbours`, which measures their effect on a quiet queue.

Each has a queue in the quiet queue's Raft group, where it is felt most.

An episode sets a neighbour to work, and yields a meter that counts what it has done. Some work
comes to an end, like a catch-up, and needs several episodes on the same cluster.
"""

import asyncio
import os
import random
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import KIB
from raftq.base.wire import operations as ops
from raftq.bench.ageing import file_sizes
from raftq.bench.brokers.job_queue import WAIT_SECONDS
from raftq.bench.child import child
from raftq.bench.isolation import clients
from raftq.bench.isolation.clients import NOISY
from raftq.bench.tasks import background, in_batches
from raftq.client.client import AsyncClient
from raftq.client.options import QueueOptions
from raftq.embedded.launcher.processes import Processes
from raftq.errors import RaftqError

_BATCH: Final = 100
_KEYS: Final = 20_000
_FILLS_MAX: Final = 1_000
_DELETION_PAUSE_SECONDS: Final = 0.25

Meter = Callable[[], Awaitable[dict[str, int]]]
"""Returns counters that grow with the neighbour's work, by what they count."""
Episode = Callable[[Processes, AsyncClient], AbstractAsyncContextManager[Meter]]


class Neighbour(NamedTuple):
    """One kind of neighbour. Its queue has these `options`, and `messages` before the first episode."""

    episode: Episode
    options: QueueOptions
    messages: int = 0
    message_bytes: int = KIB
    erase_within: float | None = None
    """The nodes' deadline, in seconds, for erasing deleted messages from disk."""
    has_phases: bool = False
    """Whether an episode must be timed to its end, because its later work is of another kind."""

    async def prepare(self, client: AsyncClient) -> None:
        await client.create_queue(NOISY, **self.options | QueueOptions(partitions=1))
        await _fill(client, NOISY, self.messages, self.message_bytes)


async def _fill(client: AsyncClient, queue: str, messages: int, message_bytes: int) -> None:
    bodies = [os.urandom(message_bytes)] * max(256 * KIB // message_bytes, 1)

    async def send(numbers: range) -> None:
        await client.send_many(queue, bodies[: len(numbers)])

    await in_batches(send, messages, batch=len(bodies), in_flight=4)


async def _write_keys(client: AsyncClient, keys: list[int]) -> None:
    body = os.urandom(KIB)
    for start in range(0, len(keys), _BATCH):
        names = [b"%d" % key for key in keys[start : start + _BATCH]]
        await client.send_many(NOISY, [body] * len(names), keys=names)


class _KeptFiles:
    """Counts the bytes that compaction copies out of the Raft log into kept files, even those deleted later."""

    def __init__(self, nodes: Processes) -> None:
        self._data = nodes.data
        self._sizes: dict[Path, int] = {}

    def counters(self) -> dict[str, int]:
        for path, size in file_sizes(self._data, "*.kept*").items():
            # A file loses its temporary suffix when it is complete.
            final = path.with_name(path.name.partition(".kept")[0])
            self._sizes[final] = max(size, self._sizes.get(final, 0))
        return {"bytes copied": sum(self._sizes.values())}

    async def fill_until_copying(self, fill: Callable[[], Awaitable[None]]) -> None:
        before = self.counters()
        for _ in range(_FILLS_MAX):
            await fill()
            if self.counters() != before:
                return
        raise RaftqError("the nodes do not compact their logs")


@asynccontextmanager
async def _in_child(load: clients.Load, counted: str, nodes: Processes, _client: AsyncClient) -> AsyncIterator[Meter]:
    async def meter() -> dict[str, int]:
        return {counted: process.progress.value}

    async with child(partial(clients.run_in_child, load, nodes.url)) as process:
        yield meter
        await process.result()


def _backup(nodes: Processes, client: AsyncClient) -> AbstractAsyncContextManager[Meter]:
    return _in_child(partial(clients.back_up, nodes.data), "bytes stored", nodes, client)


@asynccontextmanager
async def _compaction(nodes: Processes, client: AsyncClient) -> AsyncIterator[Meter]:
    """Make the nodes copy a log's events out of the Raft log, by mixing them with discarded messages."""

    async def fill() -> None:
        await _fill(client, NOISY, 8_000, 100)
        await _fill(client, "discarded", 64, 64 * KIB)

    async def meter() -> dict[str, int]:
        return kept.counters()

    await client.create_queue("discarded", partitions=1, audit_retention=0, max_messages=64, overflow="drop_oldest")
    kept = _KeptFiles(nodes)
    await kept.fill_until_copying(fill)
    yield meter


@asynccontextmanager
async def _keep_last(nodes: Processes, client: AsyncClient) -> AsyncIterator[Meter]:
    """Random keys are overwritten until the nodes both remove old values and compact the log."""

    async def meter() -> dict[str, int]:
        (stats,) = await client.queue_stats(NOISY)
        # Only a counter's growth matters, and nothing is sent meanwhile.
        return {"values removed": -(stats.retained_messages or 0)} | kept.counters()

    draw = random.Random(0)
    kept = _KeptFiles(nodes)
    await kept.fill_until_copying(lambda: _write_keys(client, draw.choices(range(_KEYS), k=2_000)))
    yield meter


@asynccontextmanager
async def _erasure(nodes: Processes, client: AsyncClient) -> AsyncIterator[Meter]:
    """Keys are deleted all the time, so each round of erasure rewrites the kept files."""

    async def delete_keys() -> None:
        for key in random.Random(0).sample(keys, len(keys)):
            await client.delete_key(NOISY, b"%d" % key)
            deleted_at.append(time.time())
            await asyncio.sleep(_DELETION_PAUSE_SECONDS)

    async def meter() -> dict[str, int]:
        # What was due for erasure before this time is gone from disk.
        erased_before = (await client.describe_queue(NOISY)).erased_before or 0
        return {"keys erased": bisect_left(deleted_at, erased_before)} | kept.counters()

    deleted_at: list[float] = []
    kept = _KeptFiles(nodes)
    keys = list(range(10_000))
    await _write_keys(client, keys)
    async with background(delete_keys()):
        yield meter


async def _queue_group(client: AsyncClient) -> ops.GroupStatus:
    groups = (await client.status())["groups"]
    return next(group for group in groups if group["group"] != METADATA_GROUP)


@asynccontextmanager
async def _catch_up(nodes: Processes, client: AsyncClient) -> AsyncIterator[Meter]:
    """A follower returns after it has missed 200 MB."""

    async def meter() -> dict[str, int]:
        last_index = (await _queue_group(late_client))["last_index"]
        return {"missed entries fetched": min(last_index, last_missed)}

    leader = (await _queue_group(client))["leader"]
    late = next(name for name in reversed(nodes.names) if name != leader)
    await nodes.terminate(late)
    await _fill(client, NOISY, 200_000, 1_000)
    last_missed = (await _queue_group(client))["last_index"]
    nodes.start_node(late)
    async with AsyncClient(nodes.url_of(late), timeout=WAIT_SECONDS) as late_client:
        yield meter


NEIGHBOURS: Final = {
    "flood": Neighbour(partial(_in_child, clients.flood, "messages sent"), QueueOptions()),
    "slow-consumers": Neighbour(
        partial(_in_child, clients.consume_slowly, "bytes downloaded"),
        QueueOptions(max_message_bytes="8MiB", visibility_timeout="10m", delivery_limit=None),
        messages=clients.SLOW_CONSUMERS,
        message_bytes=5_000_000,
    ),
    "full-queue": Neighbour(
        partial(_in_child, clients.send_to_full_queue, "calls refused"),
        QueueOptions(max_messages=1_000),
        messages=1_000,
    ),
    "replay": Neighbour(
        partial(_in_child, clients.replay, "messages read"),
        QueueOptions(retain="log"),
        messages=1_000_000,
        message_bytes=100,
    ),
    "compaction": Neighbour(_compaction, QueueOptions(retain="log", audit_retention=0)),
    "keep-last": Neighbour(_keep_last, QueueOptions(index_keys=True, keep_last=1, audit_retention=0), has_phases=True),
    "erasure": Neighbour(_erasure, QueueOptions(retain="log", index_keys=True, audit_retention=0), erase_within=12),
    "backup": Neighbour(_backup, QueueOptions(), messages=100_000),
    "catch-up": Neighbour(_catch_up, QueueOptions()),
}
