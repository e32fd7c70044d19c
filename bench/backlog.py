"""The cost of a backlog of millions of messages, to its own queue and to a colocated one.

    python -m bench.backlog [--messages N] [--rounds N] [--seconds S] [--json FILE]

Both are compared with an empty queue in another group, on three local nodes with batches of 100 B messages.
A round has one window for each queue. Their order rotates, so that drift and background work left by the
previous window favor none. A window publishes for --seconds, then receives and acknowledges as many
messages. From the deep queue these are the oldest ones, which are read from disk.
"""

import argparse
import asyncio
import itertools
import json
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from raftq.bench.brokers.driver import cluster
from raftq.bench.brokers.job_queue import BATCHES_IN_FLIGHT
from raftq.bench.brokers.raftq_client import Raftq
from raftq.bench.client_tasks import in_batches, receive_and_ack
from raftq.bench.result_rows import Stopwatch, append_rows
from raftq.client.client import AsyncClient

DEEP, BESIDE, ALONE = "deep", "beside", "alone"
QUEUES: dict[str, dict[str, Any]] = {
    DEEP: {"dedicated": True},
    BESIDE: {"colocate_with": DEEP},
    ALONE: {"dedicated": True},
}
ORDERS = tuple(itertools.permutations(QUEUES))
BATCH = 10_000
BODIES = [b"x" * 100] * BATCH


async def window(client: AsyncClient, queue: str, seconds: float) -> dict[str, float]:
    """Messages a second, published and received."""
    watch, count = Stopwatch(), 0

    async def send() -> None:
        nonlocal count
        while watch.seconds < seconds:
            count += BATCH
            await client.send_many(queue, BODIES)

    await asyncio.gather(*(send() for _ in range(BATCHES_IN_FLIGHT)))
    published = watch.seconds
    await receive_and_ack(client, queue, count, batch=BATCH)
    return {"publish": count / published, "receive": count / (watch.seconds - published)}


async def measure(options: argparse.Namespace) -> list[dict[str, float]]:
    rows: list[dict[str, float]] = []
    async with cluster(Raftq(log_level="WARNING")) as broker, broker.client() as client:
        for queue, config in QUEUES.items():
            await client.create_queue(queue, audit_retention=0, **config)
            await window(client, queue, 1.0)  # Warms up.
        watch = Stopwatch()
        await in_batches(
            lambda numbers: client.send_many(DEEP, BODIES[: len(numbers)]),
            options.messages,
            batch=BATCH,
            in_flight=BATCHES_IN_FLIGHT,
        )
        print(f"filled with {options.messages:,} messages in {watch.seconds:.0f} s", file=sys.stderr)
        for number in range(options.rounds):
            order = ORDERS[number % len(ORDERS)]
            found = {queue: await window(client, queue, options.seconds) for queue in order}
            row: dict[str, float] = {
                f"{what}_{queue}": round(found[queue][what]) for what in ("publish", "receive") for queue in QUEUES
            }
            for what in ("publish", "receive"):
                for queue in (DEEP, BESIDE):
                    share = found[queue][what] / found[ALONE][what]
                    row[f"{what}_{queue}_share"] = round(share, 3)
            rows.append({"round": number, **row})
            print(json.dumps(rows[-1]), flush=True)
        depth = (await client.describe_queue(DEEP)).depth
        assert depth >= options.messages, "the backlog has shrunk"
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--messages", type=int, default=10_000_000, help="size of the backlog")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--seconds", type=float, default=3.0, help="publishing time of a window")
    parser.add_argument("--data", type=Path, help="parent of the temporary directory")
    parser.add_argument("--json", type=Path, help="append one line per round to this file")
    options = parser.parse_args()
    tempfile.tempdir = options.data and str(options.data)
    rows = asyncio.run(measure(options))
    for queue, of in ((DEEP, "the queue with the backlog"), (BESIDE, "a colocated queue")):
        for what in ("publish", "receive"):
            middle = statistics.median(row[f"{what}_{queue}_share"] for row in rows)
            print(f"{what}, {of}: {middle:.2f} of that of a queue in another group")
    if options.json is not None:
        append_rows(options.json, (vars(options) | row for row in rows))


if __name__ == "__main__":
    main()
