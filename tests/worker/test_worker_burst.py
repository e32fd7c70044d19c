"""When a worker with `burst` has run out of work, on a simulated node."""

import asyncio
from functools import partial

from support.server_world import ServerCluster

from raftq.worker.burst import BurstWaiter


def test_a_burst_waits_for_the_job_of_another_worker():
    async def scenario(client):
        await client.create_queue("jobs")
        await client.send("jobs", b"job")
        running_elsewhere = await client.receive("jobs", wait=5)
        burst = BurstWaiter(lambda: ["jobs"], client.describe_queue)
        waiting = asyncio.create_task(burst.wait(is_busy=lambda: False))
        await asyncio.sleep(5)
        assert not waiting.done()
        await client.ack(running_elsewhere)
        await asyncio.wait_for(waiting, 1)

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)


def test_a_burst_waits_until_its_consumer_has_created_the_subscription():
    async def scenario(client):
        await client.create_queue("jobs")
        burst = BurstWaiter(lambda: ["jobs"], partial(client.describe_queue, subscription="new"))
        waiting = asyncio.create_task(burst.wait(is_busy=lambda: False))
        await asyncio.sleep(5)
        assert not waiting.done()
        await client.subscribe("jobs", "new", filter={"type": "new"})
        await asyncio.wait_for(waiting, 1)

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)
