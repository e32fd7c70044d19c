"""A simulated cluster that truncates its logs soon, unless a lease holds them."""

import asyncio

from raftq.log.host.tuning import Tuning
from raftq.log.storage.sizes import Sizes
from raftq.past.cluster import Cluster
from support.server_world import CLIENT_PORT, SECOND

TUNING = Tuning(
    snapshot_entries=10,
    retention_us=SECOND,
    live_batches=10,
    sizes=Sizes(segment_bytes_first=32 * 1024, segment_bytes_max=32 * 1024),
)


async def churn(client):
    await client.create_queue("jobs", audit_retention=0)
    await client.create_queue("events", retain="log", audit_retention=0)
    for _ in range(20):
        await client.create_queue("brief")
        await client.delete_queue("brief")
        await client.send("events", b"event")
        await client.send("jobs", bytes(8_000))
        await client.ack(await client.receive("jobs", wait=5))
    await asyncio.sleep(4)


def source_of(client):
    return Cluster(f"raftq://n1:{CLIENT_PORT}", outside=client._outside)


def deferred(world):
    return [path for path in world.machines["n1"].disk.paths() if "leased" in path]
