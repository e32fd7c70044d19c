"""What age costs a node: old messages among settled jobs, a long log, and compaction.

Costs rise and fall with each segment, so every figure is a mean over a stretch of messages. Disk and
memory are sampled before a count is reached, and restarts after it, because they would hide a leak.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from statistics import fmean
from typing import Final, Unpack

from raftq.bench.brokers.driver import NotMeasured, queue_name
from raftq.bench.brokers.job_queue import Features
from raftq.bench.brokers.ours_wire import WireLink, WireRaftq
from raftq.bench.clusters import cluster
from raftq.bench.extra import library
from raftq.bench.metering import until_idle
from raftq.bench.neighbours import QUIET, sends_for
from raftq.bench.results import Row, percentile
from raftq.bench.tasks import receive_and_ack
from raftq.client.options import QueueOptions
from raftq.limits import PRODUCER_WINDOW
from raftq.tasks import together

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
_KEPT: Final = "*.kept*"
_POLL_SECONDS: Final = 0.2
_QUIET_POLLS: Final = 15

Progress = Callable[[str], None]
Send = Callable[[int], Awaitable[None]]


def file_sizes(directory: Path, pattern: str = "*") -> dict[Path, int]:
    """The allocated bytes of a running node's files."""
    sizes = {}
    for path in directory.rglob(pattern):
        with suppress(FileNotFoundError):
            sizes[path] = path.stat().st_blocks * 512
    return sizes


@asynccontextmanager
async def _node(**options: Unpack[QueueOptions]) -> AsyncIterator[WireRaftq]:
    """One node with one group. Every replica would do the same work."""
    async with cluster(WireRaftq(nodes=1, groups=1)) as node:
        async with node.setup_client() as client:
            await client.create_queue(_QUEUE, **options)
        yield node


@asynccontextmanager
async def _single_sends(node: WireRaftq, message_bytes: int) -> AsyncIterator[Send]:
    """Each message is a request and a batch of its own. The public client would combine them."""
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
        link.send([body] * min(count, PRODUCER_WINDOW))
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


async def _grow(node: WireRaftq, name: str, count: int, progress: Progress) -> Row:
    """The figures of "twin", "aged" or "log", at `count` messages and at ten times as many."""
    sent, stretch, row = 0, count // 2, Row()
    size = EVENT_BYTES if name == "log" else JOB_BYTES

    async def advance(total: int) -> None:
        nonlocal sent
        async with _single_sends(node, size) as send, node.setup_client() as client:
            while step := min(_STEP, total - sent):
                progress(f"{name}: {sent:,} of {GROWTH * count + stretch:,} messages")
                await send(step)
                if name != "log":
                    await receive_and_ack(client, _QUEUE, step, batch=step)
                if name == "aged":
                    await client.send("events", bytes(EVENT_BYTES))
                sent += step
        await until_idle(node)

    for factor in (1, GROWTH):
        disk, memory, restart = [], [], []
        for left in reversed(range(_SAMPLES)):
            await advance(factor * count - stretch * left // _SAMPLES)
            disk.append(sum(file_sizes(node.nodes.directory("n1")).values()) / 1e6)
            memory.append(node.costs().resident_bytes / 1e6)
        for done in range(1, _RESTARTS + 1):
            await advance(factor * count + stretch * done // _RESTARTS)
            await node.restart()
            await until_idle(node)
            restart.append(node.costs().cpu_seconds)
        for figure, values in zip(_FIGURES, (disk, memory, restart), strict=True):
            row[f"{name}_{factor}x_{figure}"] = round(fmean(values), 3)
    return row


def _factors(row: Row, name: str, base: str) -> Row:
    return {
        f"{name}_{figure.split('_')[0]}_factor": round(
            row[f"{name}_{GROWTH}x_{figure}"] / row[f"{base}_{figure}"], 2
        )
        for figure in _FIGURES
    }


async def old_messages(jobs: int, progress: Progress) -> Row:
    """Settled jobs behind a dead letter, a far reminder and a slow log, and a twin without those."""
    async with _node(partitions=1, audit_retention=0) as node:
        row = await _grow(node, "twin", jobs, progress)
    async with _node(partitions=1, audit_retention=0) as node:
        async with node.setup_client() as client:
            await client.create_queue("events", partitions=1, retain="log")
            await client.send(_QUEUE, b"dead")
            await client.nack(await client.receive(_QUEUE, wait=30), reject=True)
            await client.send(_QUEUE, b"reminder", delay="300d")
        row |= await _grow(node, "aged", jobs, progress)
        async with node.setup_client() as client:
            if [each.body for each in await client.dead_letters(_QUEUE)] != [b"dead"]:
                raise NotMeasured("the dead letter is gone")
    return {"jobs": jobs} | row | _factors(row, "aged", f"twin_{GROWTH}x")


async def long_log(messages: int, progress: Progress) -> Row:
    """A log of single messages, relative to a tenth of its length."""
    async with _node(partitions=1, retain="log") as node:
        row = await _grow(node, "log", messages, progress)
    return {"messages": messages} | row | _factors(row, "log", "log_1x")


async def compaction(messages: int, progress: Progress) -> Row:
    """A sender's latency while a log of its group is copied to kept files, and just afterwards.

    Filling pauses when a kept file appears. A compaction lasts until the files stop changing.
    """
    during, usual, count = list[float](), list[float](), 0
    async with _node(partitions=1, retain="log") as node, _single_sends(node, EVENT_BYTES) as send:
        data, quiet = node.nodes.data, await node.job_queue(QUIET, Features())
        kept, segments = file_sizes(data, _KEPT), set[Path]()
        async with quiet.sender() as sender:
            await sends_for(sender, _POLL_SECONDS)
            for sent in range(0, messages, _STEP):
                progress(f"compaction: {sent:,} of {messages:,} messages")
                await send(min(_STEP, messages - sent))
                if file_sizes(data, _KEPT) == kept:
                    continue
                count, polls, latest = count + 1, 0, list[float]()
                while polls < _QUIET_POLLS:
                    latest += (await sends_for(sender, _POLL_SECONDS)).latencies
                    before, polls = (kept, segments), polls + 1
                    kept, segments = file_sizes(data, _KEPT), set(data.rglob("segment-*"))
                    if (kept, segments) != before:
                        during, polls, latest = during + latest, 0, []
                usual += latest
    row: Row = {"messages": messages, "compactions": count, "p99_factor": None}
    if during:
        row["p99_factor"] = round(percentile(during, 0.99) / percentile(usual, 0.99), 2)
        for name, values in (("usual", usual), ("compacting", during)):
            row[f"{name}_sends"] = len(values)
            row[f"{name}_p99_ms"] = round(percentile(values, 0.99) * 1_000, 3)
            row[f"{name}_longest_ms"] = round(max(values) * 1_000, 3)
    return row


def draw(row: Row, path: Path) -> None:
    """A PNG file with a panel for each measured figure. Raises: NotInstalled, OSError."""
    panels: dict[str, dict[str, float]] = {}
    for unit, names in (("jobs", ("twin", "aged")), ("messages", ("log",))):
        for field, title in _FIGURES.items():
            if f"{names[0]}_1x_{field}" in row:
                panels[f"{title}, by {unit}"] = {
                    f"{name}\n{factor * row[unit]:,}": row[f"{name}_{factor}x_{field}"]
                    for factor in (1, GROWTH)
                    for name in names
                }
    if row.get("p99_factor"):
        panels["A sender's p99, ms"] = {n: row[f"{n}_p99_ms"] for n in ("usual", "compacting")}
    lines = max((len(panels) + 2) // 3, 1)
    figure = library("matplotlib.figure").Figure(figsize=(12, 2.8 * lines), layout="constrained")
    for position, (title, bars) in enumerate(panels.items(), 1):
        axis = figure.add_subplot(lines, 3, position)
        colors = ["#7f7f7f" if name.startswith(("twin", "usual")) else "#0072b2" for name in bars]
        axis.bar_label(axis.bar(list(bars), list(bars.values()), color=colors), fmt="%.4g")
        axis.set_title(title, loc="left", fontsize=10, pad=12)
        axis.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, format="png")
