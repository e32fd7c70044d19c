"""The rate that a busy leader allows a backup, in simulated time."""

import asyncio

from support.backup_world import new_repository, run
from support.server_world import ServerCluster

from raftq.copies.backup.create import create

TARGET_MEGABYTES_PER_SECOND = 100


def test_the_budget_of_one_busy_leader_allows_the_target_rate():
    async def scenario(client):
        async def keep_sending():
            while True:
                await client.send("live", b"m")
                await asyncio.sleep(0.01)

        for name in "saved", "live":
            await client.create_queue(name, partitions=1)
        for _ in range(30):
            await client.send("saved", bytes(990_000))
        sending, now = asyncio.ensure_future(keep_sending()), asyncio.get_running_loop().time
        await asyncio.sleep(1)
        begin = now()
        manifest = await create(client, new_repository())
        sending.cancel()
        return manifest.size / 1e6 / (now() - begin)

    with ServerCluster("n1") as world:
        assert TARGET_MEGABYTES_PER_SECOND < run(world, scenario) < 2 * TARGET_MEGABYTES_PER_SECOND
