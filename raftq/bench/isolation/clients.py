"""The noisy neighbours' clients in `raftq bench neighbours`, which measures their effect on a quiet queue.

Each runs in a child process until it is cancelled, and passes what it has done to `count`.
"""

import asyncio
import os
import tempfile
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from raftq.base.limits import KIB
from raftq.base.task_groups import together
from raftq.bench.brokers.job_queue import BATCHES_IN_FLIGHT, WAIT_SECONDS
from raftq.bench.brokers.ours_jobs import BATCH_MESSAGES
from raftq.bench.child import ParentHandle
from raftq.bench.isolation.slow_link import SlowLink
from raftq.bench.tasks import background
from raftq.client.client import AsyncClient
from raftq.client.ports import real_outside
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.stores.opening import open_store
from raftq.errors import QueueFull, Timeout

NOISY: Final = "noisy"
SLOW_CONSUMERS: Final = 40
_LINK_BYTES_PER_SECOND: Final = 50_000_000 // 8
_REFUSED_PRODUCERS: Final = 16
_REFUSAL_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.1

Count = Callable[[int], None]
Load = Callable[[str, Count], Coroutine[Any, Any, None]]
"""A neighbour's client. It takes the cluster's URL, and the function that counts its work."""


async def run_in_child(load: Load, url: str, parent: ParentHandle) -> None:
    def count(amount: int) -> None:
        parent.progress.value += amount

    async with background(load(url, count)) as tasks:
        parent.ready()
        await parent.wait_until_stopped(tasks)


async def flood(url: str, count: Count) -> None:
    """Send as fast as possible, and count the messages."""
    bodies = [os.urandom(KIB)] * BATCH_MESSAGES[KIB]

    async def publish() -> None:
        while True:
            await client.send_many(NOISY, bodies)
            count(len(bodies))

    async with AsyncClient(url, timeout=WAIT_SECONDS) as client:
        await together(publish() for _ in range(BATCHES_IN_FLIGHT))


async def consume_slowly(url: str, count: Count) -> None:
    """Receive over a slow link, and count the bytes. Each message is requeued, so that the backlog lasts."""
    # `outside` is a client's clock, network and randomness.
    outside = replace(real_outside(), network=SlowLink(_LINK_BYTES_PER_SECOND, count))

    async def consume() -> None:
        # It is not closed, because that would wait for the download.
        client = AsyncClient(url, outside=outside, timeout="10m")
        while True:
            await client.nack(await client.receive(NOISY, max_messages=1, wait=1), count=False)

    await together(consume() for _ in range(SLOW_CONSUMERS))


async def send_to_full_queue(url: str, count: Count) -> None:
    """Keep sending, and count the calls that end with QueueFull. The producers are staggered, so some always do."""
    bodies = [os.urandom(KIB)] * 200

    async def produce(number: int) -> None:
        await asyncio.sleep(_REFUSAL_SECONDS * number / _REFUSED_PRODUCERS)
        async with AsyncClient(url, timeout=_REFUSAL_SECONDS) as client:
            while True:
                try:
                    await client.send_many(NOISY, bodies)
                except QueueFull:
                    count(1)
                except Timeout:
                    continue  # The time ended during a retry, which proves no refusal.

    await together(map(produce, range(_REFUSED_PRODUCERS)))


async def replay(url: str, count: Count) -> None:
    """Read a log from its start again and again, and count the messages."""
    async with AsyncClient(url, timeout=WAIT_SECONDS) as client:
        while True:
            async with client.reader(NOISY, follow=False) as reader:
                async for _ in reader:
                    count(1)


async def back_up(directory: Path, url: str, count: Count) -> None:
    """Make one backup after another, and count the bytes. Each has a new repository, and so reuses nothing."""

    async def watch(repository: BackupRepository) -> None:
        counted = 0
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            written = repository.written_bytes
            count(written - counted)
            counted = written

    async with AsyncClient(url, timeout=WAIT_SECONDS) as client:
        while True:
            with tempfile.TemporaryDirectory(dir=directory, ignore_cleanup_errors=True) as store:
                repository = BackupRepository(open_store(store))
                async with background(watch(repository)):
                    await create(client, repository)
