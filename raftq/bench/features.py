"""What queue features cost, each measured on a fresh local cluster through the public client."""

import asyncio
import multiprocessing
import random
import secrets
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftq.bench import workloads
from raftq.bench.brokers.processes import Costs, costs_of
from raftq.bench.processes import Processes
from raftq.bench.results import NODES, row_of
from raftq.bench.workloads import Measured, cpu_seconds
from raftq.client.client import AsyncClient
from raftq.env import loop
from raftq.errors import Timeout

Row = dict[str, Any]
Options = Callable[[range], dict[str, Any]]
"""The `send_many` options for the messages with these numbers."""

BASELINE: Final = "fifo"
_QUEUE: Final = "bench"
_BODY: Final = b"x" * 100
_SEND_MESSAGES: Final = 10_000
_RECEIVE_MESSAGES: Final = 1_000
_WAIT_SECONDS: Final = 60.0
_QUIET_PAUSE_SECONDS: Final = 0.005


class Setup(NamedTuple):
    """A fresh cluster, and the scale of the workload."""

    nodes: Processes
    client: AsyncClient
    messages: int
    seconds: float

    def costs(self) -> Costs:
        return costs_of([self.nodes.process_id(name) for name in self.nodes.names])

    async def elections(self) -> int:
        """Raft terms so far, without those of leadership transfers that balance the nodes."""
        terms: int = sum(group["term"] for group in (await self.client.status())["groups"])
        logs = [self.nodes.log_path(name).read_bytes() for name in self.nodes.names]
        return terms - sum(log.count(b"leads more than its share") for log in logs)


def _no_options(_: range) -> dict[str, Any]:
    return {}


def _keys(numbers: range) -> dict[str, Any]:
    return {"keys": [b"%d" % number for number in numbers]}


def _priorities(numbers: range) -> dict[str, Any]:
    return {"priority": random.Random(numbers.start).choices(range(5), k=len(numbers))}


def _delays(numbers: range) -> dict[str, Any]:
    draw = random.Random(numbers.start)
    return {"delay": [draw.uniform(1, 5) for _ in numbers]}


def _ids(numbers: range) -> dict[str, Any]:
    return {"dedup_id": [b"%d" % number for number in numbers]}


async def _publish(setup: Setup, options: Options) -> None:
    for start in range(0, setup.messages, _SEND_MESSAGES):
        numbers = range(start, min(start + _SEND_MESSAGES, setup.messages))
        await setup.client.send_many(_QUEUE, [_BODY] * len(numbers), **options(numbers))


async def _drain(setup: Setup) -> Measured:
    begin, cpu, done = time.perf_counter(), cpu_seconds(), 0
    while done < setup.messages:
        batch = await setup.client.receive(
            _QUEUE, max_messages=_RECEIVE_MESSAGES, wait=_WAIT_SECONDS
        )
        if not batch:
            raise Timeout(f"only {done} of {setup.messages} messages were delivered")
        await setup.client.ack(batch)
        done += len(batch)
    return Measured(done, done * len(_BODY), time.perf_counter() - begin, cpu_seconds() - cpu)


async def _restart(nodes: Processes) -> float:
    """Kill all nodes; return the seconds until the queue accepts a message again."""
    nodes.kill_all()
    begin = time.perf_counter()
    for name in nodes.names:
        nodes.start_node(name)
    await nodes.ready(seconds=2 * _WAIT_SECONDS)
    async with AsyncClient(nodes.url, timeout=_WAIT_SECONDS) as client:
        await client.send(_QUEUE, _BODY)
        return time.perf_counter() - begin


async def _backlog(options: Options, config: dict[str, Any], setup: Setup) -> Row:
    """Publish a backlog, drain it, and restart the cluster."""
    await setup.client.create_queue(_QUEUE, partitions=1, **config)
    elections, empty = await setup.elections(), setup.costs()
    await _publish(setup, options)
    full = setup.costs()
    measured = await _drain(setup)
    drained = setup.costs()
    return row_of(measured) | {
        "drain_cpu_seconds": round(drained.cpu_seconds - full.cpu_seconds, 2),
        "node_cpu_seconds": round(drained.cpu_seconds - empty.cpu_seconds, 2),
        "node_rss_megabytes_max": round(full.resident_bytes / 1e6, 1),
        "elections": await setup.elections() - elections,
        "restart_seconds": round(await _restart(setup.nodes), 2),
    }


async def _blocking(prefetch: int, setup: Setup) -> Row:
    """A blocking consumer that acknowledges each message."""
    await setup.client.create_queue(_QUEUE, partitions=1)
    await _publish(setup, _no_options)
    syncs, before = await setup.nodes.count_syncs(), setup.costs()
    measured = await asyncio.to_thread(
        workloads.consume_blocking, setup.nodes.url, _QUEUE, prefetch, setup.messages, setup.seconds
    )
    spent = setup.costs().cpu_seconds - before.cpu_seconds
    return row_of(measured) | {
        "node_cpu_seconds_per_million": round(spent / measured.messages * 1e6, 2),
        "node_syncs": await setup.nodes.count_syncs() - syncs,
    }


def _flood(url: str, sent: "Synchronized[int]") -> None:
    bodies = [b"x" * 1_024] * workloads.LISTS[1_024]

    async def publish(client: AsyncClient) -> None:
        while True:
            await client.send_many("flood", bodies)
            sent.value += len(bodies)

    async def run() -> None:
        async with AsyncClient(url) as client:
            await asyncio.gather(*(publish(client) for _ in range(workloads.LISTS_IN_FLIGHT)))

    loop.run(run())


@asynccontextmanager
async def _flooding(url: str) -> AsyncIterator["Synchronized[int]"]:
    """Saturate the queue "flood" from another process; yields the count of its messages."""
    context = multiprocessing.get_context("spawn")
    sent = context.Value("q", 0)
    process = context.Process(target=_flood, args=(url, sent), daemon=True)
    process.start()
    try:
        while not sent.value and process.is_alive():  # noqa: ASYNC110 - Another process sets it.
            await asyncio.sleep(0.01)
        yield sent
        if not process.is_alive():
            raise Timeout("the flooding publisher failed; see its error above")
    finally:
        process.kill()
        process.join()


async def _quiet_sends(setup: Setup) -> Measured:
    latencies = []
    begin, cpu = time.perf_counter(), cpu_seconds()
    while (sent_at := time.perf_counter()) < begin + setup.seconds:
        await setup.client.send(_QUEUE, _BODY)
        latencies.append(time.perf_counter() - sent_at)
        await asyncio.sleep(_QUIET_PAUSE_SECONDS)
    count = len(latencies)
    return Measured(count, count * len(_BODY), sent_at - begin, cpu_seconds() - cpu, latencies)


async def _isolation(setup: Setup, *, colocated: bool = False, quota: int | None = None) -> Row:
    """The send latency of a quiet queue, alone and beside a flood of 1 KiB messages."""
    await setup.client.create_queue(_QUEUE, partitions=1)
    placement: dict[str, Any] = {"colocate_with": _QUEUE} if colocated else {}
    await setup.client.create_queue("flood", partitions=1, **placement)
    if quota is not None:
        await setup.client.set_quota(queue="flood", bytes_per_second=quota)
    await setup.client.send(_QUEUE, _BODY)
    alone = row_of(await _quiet_sends(setup))
    async with _flooding(setup.nodes.url) as sent:
        before = sent.value
        measured = await _quiet_sends(setup)
        flood_rate = round((sent.value - before) / measured.seconds)
    return row_of(measured) | {"alone_p99_ms": alone["p99_ms"], "flood_per_second": flood_rate}


async def _publishers(setup: Setup) -> Row:
    bench = workloads.Bench(setup.client, setup.nodes.url, _QUEUE, setup.seconds, None, set())
    return row_of(await workloads.publishers_64(bench))


WORKLOADS: Final[dict[str, Callable[[Setup], Awaitable[Row]]]] = {
    BASELINE: partial(_backlog, _no_options, {}),
    "keys": partial(_backlog, _keys, {"ordering": "key"}),
    "priorities": partial(_backlog, _priorities, {"priorities": 5}),
    "delays": partial(_backlog, _delays, {}),
    "dedup": partial(_backlog, _ids, {"dedup_window": 3_600}),
    "blocking-1": partial(_blocking, 1),
    "blocking-10": partial(_blocking, 10),
    "blocking-1000": partial(_blocking, 1_000),
    "publishers-64": _publishers,
    "flood": _isolation,
    "flood-colocated": partial(_isolation, colocated=True),
    "flood-quota": partial(_isolation, colocated=True, quota=10_000_000),
}


async def measure(name: str, *, messages: int, seconds: float) -> Row:
    """Run one workload on a cluster of its own."""
    # Quotas need a secured cluster.
    password = secrets.token_hex() if name == "flood-quota" else None
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as directory:
        async with (
            Processes(NODES, data=Path(directory), admin_password=password) as nodes,
            AsyncClient(nodes.url, timeout=_WAIT_SECONDS) as client,
        ):
            return {"case": name} | await WORKLOADS[name](Setup(nodes, client, messages, seconds))
