"""The CPU time of three machines with `raftq node --processes N`, when idle and for each message.

    python -m bench.processes [--processes 1 2 4] [--messages M] [--seconds S] [--rounds R]

The machines are loopback addresses of this one, so it needs Linux. The queue has a partition for each
process. Each message is sent, received and acknowledged. A figure is the median over the rounds of the
CPU time of all nodes and supervisors; what they would have used when idle is not counted for messages.
"""

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import NamedTuple

from bench.machines import Machines
from raftq import AsyncClient, Consumer, __version__
from raftq.bench.brokers.processes import costs_of

SETTLE_SECONDS = 12.0
"""Longer than the cluster waits before it balances its leaders."""

BODY = bytes(100)
BATCH_MESSAGES = 100
BATCHED_FACTOR = 50
"""The batched workload has this many times the messages, so that it takes about as long."""


class Usage(NamedTuple):
    """What all processes used during one measurement."""

    cpu_seconds: float
    seconds: float


class Round(NamedTuple):
    """The figures of one round."""

    idle_cores: float
    single_us: float
    batched_us: float
    largest_megabytes: float


async def usage_during(process_ids: list[int], work: Awaitable[object]) -> Usage:
    cpu_before, began = costs_of(process_ids).cpu_seconds, time.monotonic()
    await work
    return Usage(costs_of(process_ids).cpu_seconds - cpu_before, time.monotonic() - began)


async def pass_messages(client: AsyncClient, consumer: Consumer, messages: int, batch: int) -> None:
    """Send `batch` messages to one partition, receive and acknowledge them, and go on with another.

    With one send at a time, no two share a commit, whatever the number of processes.
    """
    deliveries = aiter(consumer)
    for step in range(messages // batch):
        await client.send_many("bench", [BODY] * batch, keys=b"%d" % step)
        for _ in range(batch):
            await (await anext(deliveries)).ack()
    await consumer.flush()


async def form_cluster(client: AsyncClient, nodes: int) -> None:
    """Wait for all processes, spread the replicas over them, and create the queue."""
    while sum(node["up"] for node in (await client.status())["nodes"]) < nodes:  # noqa: ASYNC110
        await asyncio.sleep(1)
    await client.cluster.rebalance()
    await client.cluster.wait()
    await client.create_queue("bench", partitions=nodes)


async def measure(machines: Machines, processes: int, options: argparse.Namespace) -> list[Round]:
    nodes = processes * len(machines.hosts)
    url = f"raftq://{machines.addresses}"
    async with AsyncClient(url, timeout=300) as client:
        await form_cluster(client, nodes)
    process_ids = [supervisor.pid for supervisor in machines.supervisors.values()]
    process_ids += [pid for name in machines.hosts for pid in machines.process_ids(name).values()]
    rounds = []
    for _ in range(options.rounds):
        await asyncio.sleep(SETTLE_SECONDS)
        idle = await usage_during(process_ids, asyncio.sleep(options.seconds))
        idle_cores = idle.cpu_seconds / idle.seconds
        micros = []
        async with AsyncClient(url, timeout=300) as client, client.consumer("bench") as consumer:
            await pass_messages(client, consumer, 5 * nodes, 1)  # It opens the connections.
            for batch, factor in ((1, 1), (BATCH_MESSAGES, BATCHED_FACTOR)):
                messages = options.messages * factor
                work = pass_messages(client, consumer, messages, batch)
                used = await usage_during(process_ids, work)
                micros.append((used.cpu_seconds - idle_cores * used.seconds) / messages * 1e6)
        resident = costs_of(process_ids).resident_bytes / 1e6
        rounds.append(Round(idle_cores, micros[0], micros[1], resident))
    return rounds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--processes", type=int, nargs="+", default=[1, 2, 4], help="per machine")
    parser.add_argument("--messages", type=int, default=200, help="single messages in a round")
    parser.add_argument("--seconds", type=float, default=10.0, help="length of an idle measurement")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print(f"raftq {__version__}, {os.cpu_count()} cores")
    for processes in options.processes:
        with tempfile.TemporaryDirectory() as directory, Machines(Path(directory)) as machines:
            for name in machines.hosts:
                # Many nodes on few cores would otherwise elect leaders during a measurement.
                machines.start(name, processes, "--election-timeout", "1s")
            rounds = asyncio.run(measure(machines, processes, options))
        median = Round(*map(statistics.median, zip(*rounds, strict=True)))
        singles = [each.single_us for each in rounds]
        print(
            f"{3 * processes} processes: idle {median.idle_cores:.1%} of a core; "
            f"a single message {median.single_us:,.0f} µs ({min(singles):,.0f} to {max(singles):,.0f}); "
            f"one of a batch {median.batched_us:.1f} µs; largest process {median.largest_megabytes:.0f} MB; "
            f"load average {os.getloadavg()[0]:.1f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
