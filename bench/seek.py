"""How long a seek over a deep log takes, and what it costs another subscription of that log.

    python -m bench.seek [--messages N] [--seconds S]

Three local nodes have a log of four partitions, ordered by key, with distinct keys. One subscription seeks to the end
and back to the beginning, again and again. Meanwhile a message is sent, and received from another subscription, one
at a time. Its latency is compared with that before the seeks.
"""

import argparse
import asyncio
import sys
import time
from itertools import cycle
from typing import Final

from raftq.base.env.loop import loop_factory
from raftq.bench.brokers.driver import cluster
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.result_rows import percentile
from raftq.client.client import AsyncClient

_QUEUE: Final = "orders"
_BATCH: Final = 5_000


async def _fill(client: AsyncClient, messages: int) -> None:
    await client.create_queue(_QUEUE, partitions=4, ordering="key", retain="log")
    for start in range(0, messages, _BATCH):
        keys = [b"%d" % number for number in range(start, min(start + _BATCH, messages))]
        await client.send_many(_QUEUE, keys, keys=keys)
    await client.subscribe(_QUEUE, "other", start="latest")


async def _probe(client: AsyncClient, until: float) -> list[float]:
    """The seconds from each send until the other subscription has the message."""
    latencies = []
    while (began := time.perf_counter()) < until:
        await client.send(_QUEUE, b"probe", key=b"probe")
        messages = await client.receive(_QUEUE, subscription="other", wait=10)
        latencies.append(time.perf_counter() - began)
        await client.ack(messages)
    return latencies


async def _seek(client: AsyncClient, until: float) -> list[float]:
    """The seconds that each seek takes."""
    durations = []
    targets = cycle(("latest", "earliest"))
    while (began := time.perf_counter()) < until:
        await client.seek(_QUEUE, "default", to=next(targets), force=True)
        durations.append(time.perf_counter() - began)
    return durations


def _row(what: str, seconds: list[float]) -> str:
    figures = [f"{1_000 * percentile(sorted(seconds), share):.1f}" for share in (0.5, 0.99)]
    return f"| {what} | {len(seconds)} | {' | '.join(figures)} |\n"


async def _measure(messages: int, seconds: float) -> str:
    async with cluster(Raftq()) as broker, AsyncClient(broker.url) as client, AsyncClient(broker.url) as operator:
        await _fill(client, messages)
        await _probe(client, time.perf_counter() + 2)  # The nodes finish their work on the sends.
        before = await _probe(client, time.perf_counter() + seconds)
        until = time.perf_counter() + seconds
        during, seeks = await asyncio.gather(_probe(client, until), _seek(operator, until))
    rows = _row("a seek", seeks), _row("the other, before", before), _row("the other, during seeks", during)
    return "| what | samples | median, ms | p99, ms |\n| --- | --- | --- | --- |\n" + "".join(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=5.0)
    arguments = parser.parse_args()
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        sys.stdout.write(runner.run(_measure(arguments.messages, arguments.seconds)))


if __name__ == "__main__":
    main()
