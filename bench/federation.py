"""A federated client compared with a direct one: `python -m bench.federation`.

Prints the ratio of batched throughputs, the share of keys on one of two clusters, and the time until
sends resume after that cluster is killed.
"""

import asyncio
import json
import time
from statistics import median

from raftq import AsyncClient, AsyncFederatedClient
from raftq.base.env import loop
from raftq.bench.brokers.driver import cluster
from raftq.bench.brokers.raftq_client import Raftq

BODIES = [bytes(100)] * 5_000
ROUNDS = 9


async def seconds_to_send(client: AsyncClient | AsyncFederatedClient, queue: str) -> float:
    begun = time.monotonic()
    for _ in range(3):
        await asyncio.gather(*(client.send_many(queue, BODIES) for _ in range(4)))
    return time.monotonic() - begun


async def measure() -> dict[str, float]:
    async with (
        cluster(Raftq(nodes=1)) as a,
        cluster(Raftq(nodes=1)) as b,
        a.client() as direct,
        AsyncFederatedClient(a.url) as client,
    ):
        await client.add_cluster("a", a.url)
        await client.add_cluster("b", b.url)
        await client.create_queue("single", clusters=["a"])
        await client.create_queue("split", clusters=["a", "b"])
        results = {}
        for queue in ("single", "split"):
            ratios = [
                await seconds_to_send(direct, "single") / await seconds_to_send(client, queue) for _ in range(ROUNDS)
            ]
            results[f"throughput_ratio_{queue}"] = median(ratios)
        keys = [b"%d" % number for number in range(len(BODIES))]
        receipts = await client.send_many("split", BODIES, keys=keys)
        results["share_of_keys"] = sum(each.cluster == "b" for each in receipts) / len(keys)
        b.nodes.kill_all()
        begun = time.monotonic()
        await client.send_many("split", BODIES[:100])
        return results | {"failover_seconds": time.monotonic() - begun}


if __name__ == "__main__":
    print(json.dumps(loop.run(measure())))
