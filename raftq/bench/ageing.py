"""Benchmarks how a node's disk, memory and restart time grow with age.

The workloads are old messages among settled jobs, a long log, overwritten keys, and compaction. A twin is the
control: the same workload without the old messages. Kept files store the old messages that are still needed
after the Raft log has been truncated.

Costs rise and fall with each segment, so every figure is a mean over a stretch of messages. Disk and memory
are sampled before a count is reached, and restarts after it, because they would hide a leak.
"""

import asyncio
import itertools
import os
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from statistics import fmean
from typing import Final, NamedTuple, Unpack

from raftq.base.batch import read_header
from raftq.base.ids import Offset, PartitionNumber
from raftq.base.limits import PRODUCER_WINDOW
from raftq.base.task_groups import together
from raftq.base.wire.reading import encode_batches
from raftq.bench.brokers.driver import NotMeasured, queue_name
from raftq.bench.brokers.job_queue import QueueFeatures, SingleSender
from raftq.bench.brokers.ours_wire import WireLink, WireRaftq
from raftq.bench.clusters import cluster
from raftq.bench.extra import library
from raftq.bench.metering import until_idle
from raftq.bench.neighbours import QUIET, sends_for
from raftq.bench.results import Row, percentile
from raftq.bench.tasks import receive_and_ack
from raftq.client.client import AsyncClient
from raftq.client.message import Message
from raftq.client.options import QueueOptions
from raftq.client.partitions import PartitionClient

GROWTH: Final = 10
JOB_BYTES: Final = 1_000
EVENT_BYTES: Final = 100
_QUEUE: Final = queue_name(0)
_FIGURES: Final = {
    "disk_megabytes": "Disk, MB",
    "rss_megabytes": "Memory, MB",
    "restart_cpu_seconds": "Restart, CPU seconds",
}
_SAMPLES, _RESTARTS = 13, 7
"""Primes, so that samples do not keep step with the snapshots."""
_PRODUCERS: Final = 8
_STEP: Final = 2_000
_BATCH: Final = 100
_BATCHED_JOB_BYTES: Final = 2_500
_DEAD_SHARE: Final = 0.01
_SEED: Final = 1
_KEPT: Final = "*.kept*"
_SNAPSHOTS: Final = "snapshot-*"
_POLL_SECONDS: Final = 0.2
_QUIET_POLLS: Final = 15
_REMOVAL_POLLS_MAX: Final = 1_500

Progress = Callable[[str], None]
Send = Callable[[int], Awaitable[None]]
Advance = Callable[[int], Awaitable[None]]
"""Continues a workload until it has sent this many messages in all."""


def file_sizes(directory: Path, pattern: str = "*") -> dict[Path, int]:
    """The allocated bytes of a running node's files."""
    sizes = {}
    for path in directory.rglob(pattern):
        with suppress(FileNotFoundError):
            sizes[path] = path.stat().st_blocks * 512
    return sizes


@asynccontextmanager
async def _node(**options: Unpack[QueueOptions]) -> AsyncIterator[WireRaftq]:
    """Start one node with one group, and create the queue. Every replica would do the same work."""
    async with cluster(WireRaftq(nodes=1, groups=1)) as node:
        async with node.setup_client() as client:
            await client.create_queue(_QUEUE, **options)
        yield node


@asynccontextmanager
async def _single_sends(node: WireRaftq, message_bytes: int) -> AsyncIterator[Send]:
    """Yield a function that sends each message as a request of its own. The public client would combine them."""
    body, links = os.urandom(message_bytes), list[WireLink]()

    async def send_on(number: int, count: int) -> None:
        link, done = links[number], asyncio.get_running_loop().create_future()

        def acknowledged(more: int) -> None:
            nonlocal count
            link.send([body] * min(more, count - PRODUCER_WINDOW))
            count -= more
            if not count:
                done.set_result(None)

        link.acknowledged = acknowledged
        link.send([body] * min(count, PRODUCER_WINDOW))  # The most requests in flight.
        await link.response(done)

    async def send(count: int) -> None:
        numbers = range(min(count, _PRODUCERS))
        await together(send_on(at, len(range(at, count, _PRODUCERS))) for at in numbers)

    try:
        for _ in range(_PRODUCERS):
            links.append(await node.connect(message_bytes))
        yield send
    finally:
        await together(link.close() for link in links)


async def _grow(
    node: WireRaftq, name: str, count: int, advance: Advance, *, until_done: Callable[[], Awaitable[None]] | None = None
) -> Row:
    """The figures of one workload, at `count` messages and at ten times as many.

    `until_done` waits for background work before each kill. The restart would resume it, and be charged for it.
    """
    stretch = count // 2
    row = Row()
    for factor in (1, GROWTH):
        samples: list[dict[str, float]] = []
        for left in reversed(range(_SAMPLES)):
            await advance(factor * count - stretch * left // _SAMPLES)
            await until_idle(node)
            samples.append(_megabytes(node))
        restarts = []
        for done in range(1, _RESTARTS + 1):
            await advance(factor * count + stretch * done // _RESTARTS)
            if until_done is not None:
                await until_done()
            await until_idle(node)
            await node.restart()
            await until_idle(node)
            restarts.append(node.costs().cpu_seconds)
        for figure, mean in _means(samples).items():
            row[f"{name}_{factor}x_{figure}"] = mean
        row[f"{name}_{factor}x_restart_cpu_seconds"] = round(fmean(restarts), 3)
    return row


def _megabytes(node: WireRaftq) -> dict[str, float]:
    """The node's memory, its whole disk, and two parts of that."""
    directory = node.nodes.directory("n1")
    snapshots = file_sizes(directory, _SNAPSHOTS).values()
    return {
        "disk_megabytes": sum(file_sizes(directory).values()) / 1e6,
        "kept_megabytes": sum(file_sizes(directory, _KEPT).values()) / 1e6,
        "snapshot_megabytes": max(snapshots, default=0) / 1e6,
        "rss_megabytes": node.costs().resident_bytes / 1e6,
    }


def _means(samples: list[dict[str, float]]) -> dict[str, float]:
    return {name: round(fmean(each[name] for each in samples), 3) for name in samples[0]}


def _one_by_one(node: WireRaftq, name: str, count: int, progress: Progress) -> Advance:
    """The workload "twin", "aged" or "log"."""
    sent = 0
    size = EVENT_BYTES if name == "log" else JOB_BYTES

    async def advance(total: int) -> None:
        nonlocal sent
        async with _single_sends(node, size) as send, node.setup_client() as client:
            while step := min(_STEP, total - sent):
                progress(f"{name}: {sent:,} of {GROWTH * count + count // 2:,} messages")
                await send(step)
                if name != "log":
                    await receive_and_ack(client, _QUEUE, step, batch=step)
                if name == "aged":
                    await client.send("events", bytes(EVENT_BYTES))
                sent += step

    return advance


def _factors(row: Row, name: str, base: str) -> Row:
    return {
        f"{name}_{figure.split('_')[0]}_factor": round(row[f"{name}_{GROWTH}x_{figure}"] / row[f"{base}_{figure}"], 2)
        for figure in _FIGURES
    }


async def old_messages(jobs: int, progress: Progress) -> Row:
    """Measure settled jobs behind a dead letter, a long-delayed message and a slow log, and then a twin."""
    # Without audit retention, nothing keeps settled jobs on disk.
    async with _node(partitions=1, audit_retention=0) as node:
        row = await _grow(node, "twin", jobs, _one_by_one(node, "twin", jobs, progress))
    async with _node(partitions=1, audit_retention=0) as node:
        async with node.setup_client() as client:
            await client.create_queue("events", partitions=1, retain="log")
            await client.send(_QUEUE, b"dead")
            await client.nack(await client.receive(_QUEUE, wait=30), reject=True)
            await client.send(_QUEUE, b"reminder", delay="300d")
        row |= await _grow(node, "aged", jobs, _one_by_one(node, "aged", jobs, progress))
        async with node.setup_client() as client:
            if [each.body for each in await client.dead_letters(_QUEUE)] != [b"dead"]:
                raise NotMeasured("the dead letter is gone")
    return {"jobs": jobs} | row | _factors(row, "aged", f"twin_{GROWTH}x")


async def long_log(messages: int, progress: Progress) -> Row:
    """Measure a log of single messages, relative to a tenth of its length."""
    async with _node(partitions=1, retain="log") as node:
        row = await _grow(node, "log", messages, _one_by_one(node, "log", messages, progress))
    return {"messages": messages} | row | _factors(row, "log", "log_1x")


async def dead_letters(jobs: int, progress: Progress) -> Row:
    """Measure ten times `jobs` in batches, of which 1% become dead letters, and a twin without any.

    The twin's disk shows what the Raft log takes anyway. Each factor is a size divided by that of the dead letters.
    """
    twin = await _batched_jobs(GROWTH * jobs, 0.0, progress)
    failing = await _batched_jobs(GROWTH * jobs, _DEAD_SHARE, progress)
    dead = failing["letters_megabytes"]
    row: Row = {"jobs": jobs, "dead_twin_disk_megabytes": twin["disk_megabytes"]}
    row |= {f"dead_{figure}": value for figure, value in failing.items()}
    row["dead_disk_factor"] = None
    row["dead_kept_factor"] = None
    if dead:
        beyond_history = failing["disk_megabytes"] - twin["disk_megabytes"]
        row["dead_disk_factor"] = round(beyond_history / dead, 2)
        row["dead_kept_factor"] = round(failing["kept_megabytes"] / dead, 2)
    return row


async def _batched_jobs(jobs: int, dead_share: float, progress: Progress) -> dict[str, float]:
    """The mean sizes over the second half of the jobs. Those that fail are chosen at random."""
    choose = random.Random(_SEED)
    bodies = [os.urandom(_BATCHED_JOB_BYTES)] * _BATCH
    sent = 0
    rejected = 0
    samples = []
    async with _node(partitions=1, audit_retention=0) as node, node.setup_client() as client:
        for left in reversed(range(_SAMPLES)):
            while step := min(_BATCH, jobs - jobs // 2 * left // _SAMPLES - sent):
                if sent % _STEP < _BATCH:
                    progress(f"dead: {sent:,} of {jobs:,} jobs, {rejected:,} rejected")
                await client.send_many(_QUEUE, bodies[:step])
                sent += step
                rejected += await _settle(client, step, lambda: choose.random() < dead_share)
            await until_idle(node)
            letters = {"letters_megabytes": rejected * _BATCHED_JOB_BYTES / 1e6}
            samples.append(_megabytes(node) | letters)
        if (await client.describe_queue(_QUEUE)).dead != rejected:
            raise NotMeasured("dead letters are missing")
    return _means(samples)


async def _settle(client: AsyncClient, jobs: int, fails: Callable[[], bool]) -> int:
    """Receive this many jobs, and reject or acknowledge each. Returns the number of rejected ones."""
    rejected = 0
    while jobs:
        messages = await client.receive(_QUEUE, max_messages=jobs, wait=30)
        if not messages:
            raise NotMeasured(f"{jobs} jobs were not delivered")
        failed: list[Message] = []
        succeeded: list[Message] = []
        for message in messages:
            (failed if fails() else succeeded).append(message)
        if failed:
            await client.nack(failed, reject=True)
        if succeeded:
            await client.ack(succeeded)
        rejected += len(failed)
        jobs -= len(messages)
    return rejected


def _keeps_last(audit_retention: float) -> QueueOptions:
    return QueueOptions(partitions=1, index_keys=True, keep_last=1, audit_retention=audit_retention)


class _KeyWriter:
    """Overwrites random keys, a batch at a time, and remembers each key's newest offset."""

    def __init__(self, node: WireRaftq, keys: int, value_bytes: int) -> None:
        self._node = node
        self._keys = [b"key-%08d" % number for number in range(keys)]
        self._values = [os.urandom(value_bytes)] * _BATCH
        self._choose = random.Random(_SEED)
        self._newest: dict[bytes | None, int] = {}
        self.written = 0

    async def write(self, count: int) -> None:
        async with self._node.setup_client() as client:
            for start in range(0, count, _BATCH):
                keys = self._choose.choices(self._keys, k=min(_BATCH, count - start))
                await client.send_many(_QUEUE, self._values[: len(keys)], keys=keys)
                self._newest.update(zip(keys, itertools.count(self.written)))
                self.written += len(keys)

    async def until_removed(self) -> None:
        """Wait until `keep_last` has caught up, and the node is idle. Raises: NotMeasured.

        An idle node alone proves nothing, because `keep_last` rests for seconds between its scans.
        """
        async with self._node.setup_client() as client:
            for _ in range(_REMOVAL_POLLS_MAX):
                (stats,) = await client.queue_stats(_QUEUE)
                retained = stats.retained_messages
                if retained is not None and retained <= len(self._newest):
                    break
                await asyncio.sleep(_POLL_SECONDS)
            else:
                raise NotMeasured("keep_last does not catch up")
        await until_idle(self._node)

    async def load(self) -> Row:
        """Time a read of the whole log. Raises: NotMeasured unless it has just each key's newest message."""
        await self.until_removed()
        async with self._node.setup_client() as client:
            began = time.perf_counter()
            reader = client.reader(_QUEUE, follow=False)
            retained = [(message.key, message.offset) async for message in reader]
            seconds = time.perf_counter() - began
        if len(retained) != len(self._newest) or dict(retained) != self._newest:
            raise NotMeasured(
                f"the log has {len(retained):,} messages, which are not the newest of its {len(self._newest):,} keys"
            )
        return {
            "keys_values_megabytes": round(len(retained) * len(self._values[0]) / 1e6, 3),
            "keys_load_megabytes": round(await self._sent_bytes() / 1e6, 3),
            "keys_load_seconds": round(seconds, 3),
        }

    async def _sent_bytes(self) -> int:
        """The size of the responses to a read of the whole log."""
        sent = 0
        offset = 0
        async with PartitionClient(self._node.nodes.url) as client:
            reads = client.reads(await client.queue_info(_QUEUE))
            while offset < self.written:
                reply = await reads.raw_read(PartitionNumber(0), Offset(offset), omits_removed=True)
                sent += sum(map(len, encode_batches(reply)))
                last = reply.batches[-1]
                offset = last.base_offset + read_header(last.data).count
        return sent


async def newest_values(
    writes: int, progress: Progress, *, keys: int, value_bytes: int, audit_retention: float = 0
) -> Row:
    """Measure a log with `keep_last=1` after ten times `writes`, relative to the same log after `writes`."""
    async with _node(**_keeps_last(audit_retention)) as node:
        writer = _KeyWriter(node, keys, value_bytes)

        async def advance(total: int) -> None:
            progress(f"keys: {writer.written:,} of {GROWTH * writes + writes // 2:,} writes")
            await writer.write(total - writer.written)

        row = await _grow(node, "keys", writes, advance, until_done=writer.until_removed)
        row |= await writer.load()
    return {"messages": writes, "keys": keys} | row | _factors(row, "keys", "keys_1x")


async def compaction(messages: int, progress: Progress) -> Row:
    """Measure a sender's latency while a log of its group is copied to kept files, and just afterwards."""
    async with _node(partitions=1, retain="log") as node, _single_sends(node, EVENT_BYTES) as send:
        row = await _sends_in_compactions(node, "compaction", messages, send, progress)
    return {"messages": messages} | row


async def splitting(writes: int, progress: Progress, *, keys: int, value_bytes: int, audit_retention: float = 0) -> Row:
    """Like `compaction`, for a log with `keep_last=1`, whose batches are split and kept files rewritten."""
    async with _node(**_keeps_last(audit_retention)) as node:
        writer = _KeyWriter(node, keys, value_bytes)
        row = await _sends_in_compactions(
            node, "splitting", writes, writer.write, progress, until_done=writer.until_removed
        )
    return {"messages": writes, "keys": keys} | {f"splitting_{name}": row[name] for name in row}


async def _sends_in_compactions(
    node: WireRaftq,
    name: str,
    messages: int,
    fill: Send,
    progress: Progress,
    *,
    until_done: Callable[[], Awaitable[None]] | None = None,
) -> Row:
    """Fill a log, and compare a sender's latency during each compaction with its usual latency.

    Filling pauses when a kept file appears. A compaction lasts until the files stop changing.

    The usual latencies are those just after each one. If the node has other background work then,
    `until_done` waits for its end. They are then taken after the last fill, so that the workload stays the same.
    """
    during, usual, count = list[float](), list[float](), 0
    # The quiet queue is the timed sender's.
    data, quiet = node.nodes.data, await node.job_queue(QUIET, QueueFeatures())
    kept = file_sizes(data, _KEPT)
    async with quiet.sender() as sender:
        await sends_for(sender, _POLL_SECONDS)
        for sent in range(0, messages, _STEP):
            progress(f"{name}: {sent:,} of {messages:,} messages")
            await fill(min(_STEP, messages - sent))
            if file_sizes(data, _KEPT) == kept:
                continue
            count += 1
            latencies = await _sends_until_files_rest(sender, data, kept)
            during += latencies.changing
            if until_done is None:
                usual += latencies.resting
            kept = file_sizes(data, _KEPT)
        if until_done is not None:
            for done in range(count):
                progress(f"{name}: {done} of {count} periods without background work")
                await until_done()
                kept = file_sizes(data, _KEPT)
                usual += (await _sends_until_files_rest(sender, data, kept)).resting
    row: Row = {"compactions": count, "p99_factor": None}
    if during:
        row["p99_factor"] = round(percentile(during, 0.99) / percentile(usual, 0.99), 2)
        for period, values in (("usual", usual), ("compacting", during)):
            row[f"{period}_sends"] = len(values)
            row[f"{period}_p99_ms"] = round(percentile(values, 0.99) * 1_000, 3)
            row[f"{period}_longest_ms"] = round(max(values) * 1_000, 3)
    return row


class _Latencies(NamedTuple):
    """The latencies of the sends up to the files' last change, and of the later ones."""

    changing: list[float]
    resting: list[float]


def _segments(data: Path) -> set[Path]:
    return set(data.rglob("segment-*"))


async def _sends_until_files_rest(sender: SingleSender, data: Path, kept: dict[Path, int]) -> _Latencies:
    """Send until no kept file has changed, and no segment has come or gone, for `_QUIET_POLLS`."""
    changing: list[float] = []
    resting: list[float] = []
    files = (kept, _segments(data))
    polls = 0
    while polls < _QUIET_POLLS:
        resting += (await sends_for(sender, _POLL_SECONDS)).latencies
        polls += 1
        before = files
        files = (file_sizes(data, _KEPT), _segments(data))
        if files != before:
            changing += resting
            resting = []
            polls = 0
    return _Latencies(changing=changing, resting=resting)


def draw(row: Row, path: Path) -> None:
    """Write a PNG file with a panel for each measured figure. Raises: NotInstalled, OSError."""
    panels: dict[str, dict[str, float]] = {}
    workloads = {"jobs": ("twin", "aged"), "messages": ("log",), "writes": ("keys",)}
    for unit, names in workloads.items():
        count = row.get("jobs" if unit == "jobs" else "messages", 0)
        for field, title in _FIGURES.items():
            if f"{names[0]}_1x_{field}" in row:
                panels[f"{title}, by {unit}"] = {
                    f"{name}\n{factor * count:,}": row[f"{name}_{factor}x_{field}"]
                    for factor in (1, GROWTH)
                    for name in names
                }
    if "dead_disk_megabytes" in row:
        panels["Disk with 1% dead letters, MB"] = {
            "twin": row["dead_twin_disk_megabytes"],
            "with them": row["dead_disk_megabytes"],
            "their bytes": row["dead_letters_megabytes"],
        }
    for prefix, title in (("", "A sender's p99, ms"), ("splitting_", "The same with keep_last")):
        if row.get(f"{prefix}p99_factor"):
            panels[title] = {n: row[f"{prefix}{n}_p99_ms"] for n in ("usual", "compacting")}
    lines = max((len(panels) + 2) // 3, 1)
    figure = library("matplotlib.figure").Figure(figsize=(12, 2.8 * lines), layout="constrained")
    for position, (title, bars) in enumerate(panels.items(), 1):
        axis = figure.add_subplot(lines, 3, position)
        colors = ["#7f7f7f" if name.startswith(("twin", "usual")) else "#0072b2" for name in bars]
        axis.bar_label(axis.bar(list(bars), list(bars.values()), color=colors), fmt="%.4g")
        axis.set_title(title, loc="left", fontsize=10, pad=12)
        axis.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, format="png")
