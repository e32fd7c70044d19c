"""The client's CPU time for each call, when 100 and when 10,000 calls begin at once on a new client.

    python -m bench.concurrency [KIND ...] [--calls N] [--partitions P] [--groups G]

The node is another process, whose CPU time is not counted.
"""

import argparse
import asyncio
import gc
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from raftq import AsyncClient, Message
from raftq.embedded.launcher.processes import Processes

KINDS: Final = (
    "first-send", "send", "send_many", "receive", "waiting-receive", "ack", "append", "transaction",
    "read_key", "describe", "stats",
)  # fmt: skip
FEW_CALLS: Final = 100
FEW_CALLS_ROUNDS: Final = 5
TIMEOUT_SECONDS: Final = 300
BODY: Final = bytes(100)


async def prepare(
    kind: str, client: AsyncClient, other: AsyncClient, queue: str, calls: int
) -> Callable[[int], Awaitable[object]]:
    """Store what the calls need, and return the function that makes the call of a given number."""
    keys = [b"%d" % number for number in range(calls)]
    received: list[Message] = []
    if kind in ("receive", "ack", "read_key"):
        await other.send_many(queue, [BODY] * calls, keys=keys)
    if kind == "send":
        await client.send_many(queue, [BODY] * calls, keys=keys)
    while kind == "ack" and len(received) < calls:
        received += await client.receive(queue, max_messages=1_000, visibility_timeout="1h")

    async def receive_later(number: int) -> None:
        if number == calls - 1:
            await client.receive(queue, wait=1)  # The others are waiting by its end.
            await other.send_many(queue, [BODY] * calls)
        await client.receive(queue, wait=TIMEOUT_SECONDS)

    async def commit(_number: int) -> None:
        async with client.transaction() as transaction:
            await transaction.send(queue, BODY)

    by_kind: dict[str, Callable[[int], Awaitable[object]]] = {
        "first-send": lambda number: client.send(queue, BODY, key=keys[number]),
        "send": lambda number: client.send(queue, BODY, key=keys[number]),
        "send_many": lambda _: client.send_many(queue, [BODY] * 10),
        "receive": lambda _: client.receive(queue),
        "waiting-receive": receive_later,
        "ack": lambda number: client.ack(received[number]),
        "append": lambda number: client.append(queue, [BODY], keys=keys[number]),
        "transaction": commit,
        "read_key": lambda number: client.read_key(queue, keys[number]),
        "describe": lambda _: client.describe_queue(queue),
        "stats": lambda _: client.queue_stats(queue),
    }
    return by_kind[kind]


async def micros_per_call(call: Callable[[int], Awaitable[object]], calls: int) -> float:
    gc.collect()
    began = time.process_time()
    await asyncio.gather(*map(call, range(calls)))
    return (time.process_time() - began) / calls * 1e6


async def measure(url: str, kind: str, calls: int, partitions: int) -> float:
    queue = f"bench-{time.time_ns()}"
    async with AsyncClient(url, timeout=TIMEOUT_SECONDS) as other:
        if kind in ("append", "read_key"):
            await other.create_queue(queue, partitions=partitions, retain="log", index_keys=True)
        else:
            await other.create_queue(queue, partitions=partitions)
        client = AsyncClient(url, timeout=TIMEOUT_SECONDS)
        try:
            return await micros_per_call(await prepare(kind, client, other, queue, calls), calls)
        finally:
            await client.close()
            await other.delete_queue(queue, force=True)


async def compare(options: argparse.Namespace, data: Path) -> None:
    print(f"{'µs for each call':<16}{FEW_CALLS:>8}{options.calls:>8}   ratio")
    async with Processes(1, data=data, groups=options.groups) as nodes:
        for kind in options.kinds:
            rounds = [await measure(nodes.url, kind, FEW_CALLS, options.partitions) for _ in range(FEW_CALLS_ROUNDS)]
            few = statistics.median(rounds)
            many = await measure(nodes.url, kind, options.calls, options.partitions)
            print(f"{kind:<16}{few:8.0f}{many:8.0f}{many / few:8.1f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("kinds", nargs="*", default=KINDS, help=", ".join(KINDS))
    parser.add_argument("--calls", type=int, default=10_000)
    parser.add_argument("--partitions", type=int, default=1)
    parser.add_argument("--groups", type=int, default=1)
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(compare(parser.parse_args(), Path(directory)))


if __name__ == "__main__":
    main()
