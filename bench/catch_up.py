"""The cost of a node's catch-up to publishers.

    python -m bench.catch_up [--pairs N] [--seconds S] [--load SHARE] [--empty] [--nice] [--json FILE]

One client publishes batches of 100 B messages to one group on three local nodes. A pair is four windows of
the same load: all nodes in sync, n3 down, n3 catching up, and all in sync again. The third window is compared
with the mean of the first and fourth, which cancels drift. The second shows what two nodes reach alone: a
node that is in sync also takes a share of the cores and the disk.

`--empty` deletes n3's directory and replaces the node, so that it starts as an empty learner.
`--load 0` saturates the cluster with 6 batches in flight. Another value sends open-loop, at that share of the
saturated rate. `--nice` (as root) gives n3 only idle CPU time, which isolates the other nodes' work for it.
"""

import argparse
import asyncio
import json
import os
import random
import shutil
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from raftq.bench.brokers.broker_processes import costs_of
from raftq.bench.brokers.driver import cluster
from raftq.bench.brokers.job_queue import BATCHES_IN_FLIGHT
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.client_tasks import background
from raftq.bench.result_rows import append_rows, percentile
from raftq.client.client import AsyncClient
from raftq.embedded.launcher.processes import Processes
from raftq.errors import RaftqError

QUEUE = "catch-up"
BATCH_MESSAGES = 2_000
MESSAGE_BYTES = 100
LATE = "n3"
CATCH_UP_SECONDS_MAX = 400.0


class WindowResult(NamedTuple):
    """The results of one window of publishing."""

    messages_per_second: float
    p50_ms: float
    p99_ms: float
    cpu_seconds_per_million: float
    """Of n1 and n2, including their work for n3."""


def cpu_seconds(nodes: Processes) -> float:
    """The CPU time of n1 and n2 so far."""
    return costs_of([nodes.process_id(name) for name in ("n1", "n2")]).cpu_seconds


async def publish(nodes: Processes, client: AsyncClient, *, seconds: float, rate: float) -> WindowResult:
    """Publish batches at `rate` messages a second, or with 0 as fast as possible."""
    bodies = [random.randbytes(MESSAGE_BYTES)] * BATCH_MESSAGES
    took: list[float] = []
    acknowledged = 0
    cpu = cpu_seconds(nodes)
    begin = time.perf_counter()
    end = begin + seconds

    async def send(due: float) -> None:
        nonlocal acknowledged
        await client.send_many(QUEUE, bodies)
        now = time.perf_counter()
        took.append(now - due)
        if now <= end:
            acknowledged += BATCH_MESSAGES

    async def saturate() -> None:
        while (due := time.perf_counter()) < end:
            await send(due)

    if rate:
        sending = set()
        number = 0
        while (due := begin + number * BATCH_MESSAGES / rate) < end:
            await asyncio.sleep(max(due - time.perf_counter(), 0))
            sending.add(task := asyncio.create_task(send(due)))
            task.add_done_callback(sending.discard)
            number += 1
        await asyncio.gather(*sending)
    else:
        await asyncio.gather(*(saturate() for _ in range(BATCHES_IN_FLIGHT)))
    return WindowResult(
        acknowledged / seconds,
        percentile(took, 0.5) * 1e3,
        percentile(took, 0.99) * 1e3,
        (cpu_seconds(nodes) - cpu) / (len(took) * BATCH_MESSAGES) * 1e6,
    )


async def applied_index(nodes: Processes, name: str) -> int:
    """The node's applied index; 0 while it does not respond, or its replica is unhealthy."""
    try:
        async with asyncio.timeout(2), AsyncClient(nodes.url_of(name)) as one:
            status = await one.status()
    except RaftqError, OSError, TimeoutError:
        return 0
    rows = [row for row in status["groups"] if row["group"] == 1 and not row["health"]]
    return max((row["applied_index"] for row in rows), default=0)


async def replace(client: AsyncClient) -> None:
    """Retry until the cluster accepts the empty node."""
    while True:
        try:
            await client.replace_node(LATE)
            return
        except RaftqError:
            await asyncio.sleep(0.2)


def leave(nodes: Processes, options: argparse.Namespace) -> None:
    """Runs between two windows, because deleting the files takes seconds of CPU and disk time."""
    nodes.kill(LATE)
    if options.empty:
        shutil.rmtree(nodes.directory(LATE))


async def come_back(nodes: Processes, client: AsyncClient, options: argparse.Namespace) -> None:
    nodes.start_node(LATE)
    if options.nice:
        os.setpriority(os.PRIO_PROCESS, nodes.process_id(LATE), 19)
    if options.empty:
        async with asyncio.timeout(60):
            await replace(client)


async def caught_up(nodes: Processes, begun: float) -> float | None:
    """Seconds from `begun` until n3 reached the others' current index; None after the deadline."""
    while time.perf_counter() - begun < CATCH_UP_SECONDS_MAX:
        others = max(await applied_index(nodes, "n1"), await applied_index(nodes, "n2"))
        while time.perf_counter() - begun < CATCH_UP_SECONDS_MAX:
            if await applied_index(nodes, LATE) >= others:
                return time.perf_counter() - begun
            await asyncio.sleep(0.1)
    return None


def compared(during: WindowResult, before: WindowResult, after: WindowResult, alone: WindowResult) -> dict[str, Any]:
    """The catch-up's figures relative to those in sync, and the absolute figures."""
    row: dict[str, Any] = {}
    for what, field, digits in (
        ("throughput", "messages_per_second", 0),
        ("p99", "p99_ms", 1),
        ("p50", "p50_ms", 1),
        ("cpu", "cpu_seconds_per_million", 2),
    ):
        in_step = [float(getattr(window, field)) for window in (before, after)]
        row[what] = round(2 * getattr(during, field) / sum(in_step), 3)
        row[f"{field}_in_step"] = [round(value, digits) for value in in_step]
        row[f"{field}_during"] = round(getattr(during, field), digits)
        row[f"{field}_without"] = round(getattr(alone, field), digits)
    return row


async def pair(options: argparse.Namespace) -> dict[str, Any]:
    """Uses a new cluster, because deleting another pair's data would slow the first windows."""
    async with cluster(Raftq(groups=1, log_level="WARNING")) as broker, broker.client() as client:
        nodes = broker.nodes
        await client.create_queue(QUEUE, partitions=1)
        most = await publish(nodes, client, seconds=options.seconds, rate=0)  # Warms up, too.
        rate = options.load * most.messages_per_second
        before = await publish(nodes, client, seconds=options.seconds, rate=rate)
        leave(nodes, options)
        alone = await publish(nodes, client, seconds=options.seconds, rate=rate)
        begun = time.perf_counter()
        coming = asyncio.create_task(come_back(nodes, client, options))
        during = await publish(nodes, client, seconds=options.seconds, rate=rate)
        lag = max(await applied_index(nodes, "n1"), await applied_index(nodes, "n2"))
        lag -= await applied_index(nodes, LATE)
        await coming
        async with background(endless(nodes, client, rate)):
            under_load = await caught_up(nodes, begun)
        whole = await caught_up(nodes, begun)
        if options.nice:
            os.setpriority(os.PRIO_PROCESS, nodes.process_id(LATE), 0)
        after = await publish(nodes, client, seconds=options.seconds, rate=rate)
    return {
        **compared(during, before, after, alone),
        "lag_entries": lag,
        "caught_up_under_load_s": under_load and round(under_load, 1),
        "caught_up_s": whole and round(whole, 1),
    }


async def measure(options: argparse.Namespace) -> list[dict[str, Any]]:
    random.seed(options.seed)
    rows: list[dict[str, Any]] = []
    for number in range(options.pairs):
        rows.append({"pair": number, **await pair(options)})
        print(json.dumps(rows[-1]), flush=True)
    return rows


async def endless(nodes: Processes, client: AsyncClient, rate: float) -> None:
    while True:
        await publish(nodes, client, seconds=1.0, rate=rate)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5.0, help="length of a window")
    parser.add_argument("--load", type=float, default=0.0, help="share of the saturated rate")
    parser.add_argument("--empty", action="store_true", help="n3 returns without its data")
    parser.add_argument("--nice", action="store_true", help="n3 gets only idle CPU time")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--data", type=Path, help="parent of the temporary directory")
    parser.add_argument("--json", type=Path, help="append one line per pair to this file")
    options = parser.parse_args()
    tempfile.tempdir = options.data and str(options.data)
    rows = asyncio.run(measure(options))
    for what in ("throughput", "p99", "cpu"):
        middle = statistics.median(row[what] for row in rows)
        print(f"{what} while n3 catches up: {middle:.2f} of that with all three in sync")
    during = [row["messages_per_second_during"] / row["messages_per_second_without"] for row in rows]
    in_step = [statistics.mean(row["messages_per_second_in_step"]) / row["messages_per_second_without"] for row in rows]
    for when, shares in (("while n3 catches up", during), ("with all three in sync", in_step)):
        print(f"throughput {when}: {statistics.median(shares):.2f} of that with n3 down")
    if options.json is not None:
        append_rows(options.json, (vars(options) | row for row in rows))


if __name__ == "__main__":
    main()
