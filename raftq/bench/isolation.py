"""Measures a quiet queue's latency beside each kind of noisy neighbour, for `raftq bench neighbours`.

Each neighbour has a queue in the quiet queue's Raft group, where it is felt most. Its client runs in a child process
until it is cancelled, and passes what it has done to `count`. Slow consumers connect through a `SlowLink`, on which
all connections share a little bandwidth for downloads, as at a remote site.

An *episode* sets a neighbour to work, and yields a meter that counts what it has done. Some work comes to an end, like
a catch-up, and needs several episodes on the same cluster.

Rules
1. Time is cut into slices, and one counts only if the neighbour did some work in it. Otherwise a
   neighbour that has finished, or never began, would look harmless.
2. There is no result until each of the neighbour's counters has grown.
3. The queue is timed alone on a cluster of its own, which has no background work of the neighbour.
"""

import asyncio
import os
import random
import socket
import tempfile
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.base.env import ProtocolFactory
from raftq.base.env.network import RealNetwork
from raftq.base.ids import METADATA_GROUP
from raftq.base.limits import KIB
from raftq.base.task_groups import together
from raftq.base.wire import operations as ops
from raftq.bench.ageing import file_sizes
from raftq.bench.brokers.driver import HOST, cluster
from raftq.bench.brokers.job_queue import BATCHES_IN_FLIGHT, WAIT_SECONDS, job_body
from raftq.bench.brokers.raftq_client import BATCH_MESSAGES, Raftq
from raftq.bench.client_tasks import ParentHandle, background, child, in_batches, receive_and_ack
from raftq.bench.quiet_queue import QUIET
from raftq.bench.result_rows import Row, percentile, provenance
from raftq.client.client import AsyncClient
from raftq.client.environment import real_outside
from raftq.client.options import QueueOptions
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.stores.opening import open_store
from raftq.embedded.launcher.processes import Processes
from raftq.errors import QueueFull, RaftqError, Timeout

_CHUNK_BYTES: Final = 32 * KIB

NOISY: Final = "noisy"
SLOW_CONSUMERS: Final = 40
_LINK_BYTES_PER_SECOND: Final = 50_000_000 // 8
_REFUSED_PRODUCERS: Final = 16
_REFUSAL_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.1

Count = Callable[[int], None]
Load = Callable[[str, Count], Coroutine[Any, Any, None]]
"""A neighbour's client. It takes the cluster's URL, and the function that counts its work."""

_BATCH: Final = 100
_KEYS: Final = 20_000
_FILLS_MAX: Final = 1_000
_DELETION_PAUSE_SECONDS: Final = 0.25

Meter = Callable[[], Awaitable[dict[str, int]]]
"""Returns counters that grow with the neighbour's work, by what they count."""
Episode = Callable[[Processes, AsyncClient], AbstractAsyncContextManager[Meter]]

COLUMNS: Final = {
    "alone_send_p99_ms": "send p99 ms alone",
    "send_p99_ms": "beside it",
    "send_factor": "ratio",
    "alone_job_p99_ms": "job p99 ms alone",
    "job_p99_ms": "beside it",
    "job_factor": "ratio",
    "longest_job_ms": "longest job ms",
}
"""The headings of a row's figures."""
_PAUSE_SECONDS: Final = 0.005
_SLICE_SECONDS: Final = 0.25
_IDLE_SLICES_MAX: Final = 16
"""An episode ends after this many slices in a row without work."""
_OVERTIME_SECONDS: Final = 20.0
"""A neighbour has this much more time to satisfy rule 2."""


class SlowLink(RealNetwork):
    """Leads each connection through a relay of its own.

    `downloaded` gets the size of each chunk, except small ones like handshakes, which pass at once.
    """

    def __init__(self, bytes_per_second: int, downloaded: Callable[[int], None]) -> None:
        super().__init__()
        self._bytes_per_second = bytes_per_second
        self._downloaded = downloaded
        self._bandwidth_lock = asyncio.Lock()

    async def connect(self, host: str, port: int, factory: ProtocolFactory) -> None:
        from_node, to_node = await asyncio.open_connection(host, port)
        # Otherwise the kernel would take whole responses off the node.
        node_socket = to_node.get_extra_info("socket")
        node_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * _CHUNK_BYTES)

        async def relay(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
            server.close()
            with closing(to_node), suppress(OSError, asyncio.CancelledError):
                async with background(self._download(from_node, to_client)):
                    while chunk := await from_client.read(_CHUNK_BYTES):
                        to_node.write(chunk)

        server = await asyncio.start_server(relay, HOST, 0)
        await super().connect(HOST, server.sockets[0].getsockname()[1], factory)

    async def _download(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with closing(target):
            while chunk := await source.read(_CHUNK_BYTES):
                if len(chunk) > KIB:
                    async with self._bandwidth_lock:
                        await asyncio.sleep(len(chunk) / self._bytes_per_second)
                    self._downloaded(len(chunk))
                target.write(chunk)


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
async def _in_child(load: Load, counted: str, nodes: Processes, _client: AsyncClient) -> AsyncIterator[Meter]:
    async def meter() -> dict[str, int]:
        return {counted: process.progress.value}

    async with child(partial(run_in_child, load, nodes.url)) as process:
        yield meter
        await process.result()


def _backup(nodes: Processes, client: AsyncClient) -> AbstractAsyncContextManager[Meter]:
    return _in_child(partial(back_up, nodes.data), "bytes stored", nodes, client)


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
    "flood": Neighbour(partial(_in_child, flood, "messages sent"), QueueOptions()),
    "slow-consumers": Neighbour(
        partial(_in_child, consume_slowly, "bytes downloaded"),
        QueueOptions(max_message_bytes="8MiB", visibility_timeout="10m", delivery_limit=None),
        messages=SLOW_CONSUMERS,
        message_bytes=5_000_000,
    ),
    "full-queue": Neighbour(
        partial(_in_child, send_to_full_queue, "calls refused"),
        QueueOptions(max_messages=1_000),
        messages=1_000,
    ),
    "replay": Neighbour(
        partial(_in_child, replay, "messages read"),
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


class JobTimes(NamedTuple):
    """When one message's send began, when that returned, and when its ack did, by the monotonic clock."""

    began_at: float
    sent_at: float
    acked_at: float


async def _jobs_for(client: AsyncClient, seconds: float) -> list[JobTimes]:
    jobs = []
    ends_at = time.monotonic() + seconds
    while True:
        await asyncio.sleep(_PAUSE_SECONDS)
        began_at = time.monotonic()
        await client.send(QUIET, job_body(0))
        sent_at = time.monotonic()
        await receive_and_ack(client, QUIET, 1, batch=1)
        jobs.append(JobTimes(began_at, sent_at, time.monotonic()))
        if jobs[-1].acked_at >= ends_at:
            return jobs


@dataclass
class NeighbourSample:
    """The slices in which a neighbour was at work."""

    wanted_seconds: float
    takes_whole_episodes: bool = False
    seconds: float = 0.0
    jobs: list[JobTimes] = field(default_factory=list)
    work: Counter[str] = field(default_factory=Counter)
    longest_job_seconds: float = 0.0
    """It covers the other slices too, because a stall may also stop the neighbour's counters."""

    @property
    def is_complete(self) -> bool:
        return self.seconds >= self.wanted_seconds and all(self.work.values())

    async def add_episode(self, meter: Meter, run_slice: Callable[[], Awaitable[list[JobTimes]]]) -> None:
        """Time slices until the sample is complete or the episode ends.

        Raises: RaftqError if the neighbour does nothing, or leaves out a part of its work.
        """
        jobs_before = len(self.jobs)
        idle_slices = 0
        counters = await meter()
        while idle_slices < _IDLE_SLICES_MAX:
            if self.is_complete and not self.takes_whole_episodes:
                break
            if not self.is_complete and self.seconds > self.wanted_seconds + _OVERTIME_SECONDS:
                raise self._not_at_work()
            jobs = await run_slice()
            longest = max(job.acked_at - job.began_at for job in jobs)
            self.longest_job_seconds = max(self.longest_job_seconds, longest)
            before = counters
            counters = await meter()
            growth = {name: max(counters[name] - before[name], 0) for name in counters}
            self.work.update(growth)
            if any(growth.values()):
                idle_slices = 0
                self.jobs += jobs
                self.seconds += jobs[-1].acked_at - jobs[0].began_at
            else:
                idle_slices += 1
        if len(self.jobs) == jobs_before:
            raise self._not_at_work()

    def _not_at_work(self) -> RaftqError:
        return RaftqError(f"the neighbour was not at work ({describe_work(self.work)}); try an idle machine")


def describe_work(work: dict[str, int]) -> str:
    return ", ".join(f"{amount:,} {counted}" for counted, amount in work.items())


async def _warm_up(client: AsyncClient) -> None:
    await client.create_queue(QUIET, partitions=1)
    await asyncio.to_thread(os.sync)
    await _jobs_for(client, 2 * _SLICE_SECONDS)


async def beside(neighbour: Neighbour, nodes: Processes, seconds: float) -> NeighbourSample:
    """Time jobs for `seconds` of the neighbour's work, on new nodes. Raises: RaftqError."""
    sample = NeighbourSample(seconds, takes_whole_episodes=neighbour.has_phases)
    async with (
        AsyncClient(nodes.url, timeout=WAIT_SECONDS) as quiet,
        AsyncClient(nodes.url, timeout=WAIT_SECONDS) as noisy,
    ):
        await neighbour.prepare(noisy)
        await _warm_up(quiet)
        while not sample.is_complete:
            async with neighbour.episode(nodes, noisy) as meter:
                await sample.add_episode(meter, partial(_jobs_for, quiet, _SLICE_SECONDS))
    return sample


def figures(alone: Sequence[JobTimes], sample: NeighbourSample) -> Row:
    durations: dict[str, Callable[[JobTimes], float]] = {
        "send": lambda job: 1_000 * (job.sent_at - job.began_at),
        "job": lambda job: 1_000 * (job.acked_at - job.began_at),
    }
    row: Row = {"alone_jobs": len(alone), "jobs": len(sample.jobs)}
    for name, milliseconds in durations.items():
        alone_p99 = percentile(list(map(milliseconds, alone)), 0.99)
        p99 = percentile(list(map(milliseconds, sample.jobs)), 0.99)
        row[f"alone_{name}_p99_ms"] = round(alone_p99, 3)
        row[f"{name}_p99_ms"] = round(p99, 3)
        row[f"{name}_factor"] = round(p99 / alone_p99, 2)
    row["longest_job_ms"] = round(1_000 * sample.longest_job_seconds, 1)
    return row | {"seconds": round(sample.seconds, 2), "neighbour_work": dict(sample.work)}


async def measure(seconds: float, name: str) -> Row:
    """Measure one kind of neighbour. Raises: RaftqError."""
    neighbour = NEIGHBOURS[name]
    async with cluster(Raftq(groups=1)) as broker, broker.setup_client() as client:
        await _warm_up(client)
        alone = await _jobs_for(client, seconds)
    async with cluster(Raftq(groups=1, erase_within=neighbour.erase_within)) as broker:
        sample = await beside(neighbour, broker.nodes, seconds)
    return provenance() | figures(alone, sample)
