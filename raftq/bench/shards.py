"""Benchmarks how evenly the shards of a federation's registry share the lookups of queues.

The registry says which cluster has each queue, and a shard is a cluster that stores part of it.
"""

from contextlib import AsyncExitStack
from typing import Final

from raftq.bench.brokers.ours import Raftq
from raftq.bench.clusters import cluster
from raftq.bench.results import Row
from raftq.federation.client import AsyncFederatedClient

CASE: Final = "shards"
QUEUES_MAX: Final = 1_000
"""More would only make the run longer."""


async def _lookups(client: AsyncFederatedClient) -> list[int]:
    return [shard["lookups"] or 0 for shard in (await client.status())["shards"]]


async def measure(shards: int, queues: int) -> Row:
    """Look every queue up once with a new client, and count each shard's lookups. A shard has one node."""
    names = [f"queue-{number}" for number in range(min(queues, QUEUES_MAX))]
    async with AsyncExitStack() as stack:
        urls = [(await stack.enter_async_context(cluster(Raftq(nodes=1)))).url for _ in range(shards)]
        admin = await stack.enter_async_context(AsyncFederatedClient(urls[0]))
        for number, url in enumerate(urls):
            await admin.add_cluster(f"c{number}", url)
            await admin.add_shard(f"c{number}")
        for number, name in enumerate(names):
            await admin.create_queue(name, clusters=[f"c{number % shards}"])
        before = await _lookups(admin)
        async with AsyncFederatedClient(urls[-1]) as client:
            for name in names:
                await client.get_queue(name)
        served = [now - then for now, then in zip(await _lookups(admin), before, strict=True)]
    return {
        "case": CASE,
        "shards": shards,
        "queues": len(names),
        "lookups": sum(served),
        "smallest_share": round(min(served) / sum(served), 3),
        "largest_share": round(max(served) / sum(served), 3),
    }
