"""The CPU time and memory that idle queues cost.

    python -m bench.idle [--queues N] [--seconds S]

Three local nodes are measured without a client: first with no queues, then with --queues.
"""

import argparse
import asyncio

from raftq.bench.brokers.broker_processes import ResourceUsage, costs_of
from raftq.bench.brokers.driver import cluster
from raftq.bench.brokers.raftq_client import Raftq

SETTLE_SECONDS = 5.0
AT_A_TIME = 20


def costs(broker: Raftq) -> list[ResourceUsage]:
    """Of each node, so far."""
    return [costs_of([process]) for process in broker.process_ids()]


async def watch(broker: Raftq, queues: int, seconds: float) -> None:
    await asyncio.sleep(SETTLE_SECONDS)
    before = costs(broker)
    await asyncio.sleep(seconds)
    after = costs(broker)
    share = max(now.cpu_seconds - then.cpu_seconds for then, now in zip(before, after, strict=True))
    resident = max(now.resident_bytes for now in after)
    print(
        f"{queues:,} queues: each node takes {share / seconds:.1%} of a core at most, and {resident // 1_000_000} MB",
        flush=True,
    )


async def measure(options: argparse.Namespace) -> None:
    async with cluster(Raftq(log_level="WARNING")) as broker:
        await watch(broker, 0, options.seconds)
        async with broker.client() as client:
            for start in range(0, options.queues, AT_A_TIME):
                names = range(start, min(start + AT_A_TIME, options.queues))
                await asyncio.gather(*(client.create_queue(f"q{name}") for name in names))
        await watch(broker, options.queues, options.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--queues", type=int, default=1_000)
    parser.add_argument("--seconds", type=float, default=20.0, help="length of each measurement")
    asyncio.run(measure(parser.parse_args()))


if __name__ == "__main__":
    main()
