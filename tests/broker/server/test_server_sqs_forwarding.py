"""A queue with SQS semantics and its dead-letter queue, on simulated nodes that are killed."""

import asyncio
import random
from collections import Counter
from itertools import count

import pytest
from support.server_world import ServerCluster

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 30))]


class Jobs:
    """Sends jobs that always fail, and collects them from the dead-letter queue."""

    def __init__(self, options):
        self.options, self.numbers = options, count()
        self.sent, self.dead = Counter(), Counter()

    async def create(self, client):
        await self.create_target(client)
        await client.create_queue("jobs", partitions=3, dead_letter_queue="dead", delivery_limit=2, **self.options)

    async def create_target(self, client):
        await client.create_queue("dead", **self.options)

    async def send(self, client):
        bodies = [b"%d" % next(self.numbers) for _ in range(6)]
        await client.send_many("jobs", bodies, keys=[b"a", b"b", b"c"] * 2)
        self.sent.update(bodies)

    async def fail(self, client):
        leases = await client.lease("jobs", max_messages=10, visibility_timeout=0)
        return [each.message.body for each in leases]

    async def collect(self, client):
        for _ in range(600):
            if not (await client.describe_queue("jobs")).counts.dead:
                break
            await asyncio.sleep(0.1)
        while leases := await client.lease("dead", max_messages=10, visibility_timeout=600):
            self.dead.update(each.message.body for each in leases)
            await client.ack_leases("dead", [each.handle for each in leases])

    async def delete_target(self, client):
        await self.collect(client)
        await client.delete_queue("dead", force=True)

    async def check_reachable(self, client):
        """Every job that has not reached the dead-letter queue is delivered beyond the limit."""
        await asyncio.sleep(5)
        for _ in range(4):
            held = []
            while leases := await client.lease("jobs", max_messages=100, visibility_timeout=600):
                held += leases
            assert Counter(each.message.body for each in held) == self.sent - self.dead
            await client.set_lease_timeouts("jobs", [(each.handle, 0) for each in held])

    async def finish(self, client):
        while (await client.describe_queue("jobs")).ready:
            await self.fail(client)
        await self.collect(client)


@pytest.mark.parametrize("seed", SEEDS)
def test_each_failing_job_reaches_a_recreated_dead_letter_queue_once(seed):
    choose = random.Random(seed)
    jobs = Jobs({"semantics": "sqs", **({"ordering": "key"} if seed % 2 else {})})

    def with_a_node_killed(*steps):
        """The node dies right after the first step, so its forwarding may be half done."""
        world.carry_out(steps[0], timeout=60)
        world.kill(name := choose.choice(world.names))
        for step in steps[1:]:
            world.carry_out(step, timeout=60)
        world.start(name)
        world.run(choose.uniform(0, 2))

    with ServerCluster(seed=seed, groups=3) as world:
        world.carry_out(jobs.create, timeout=60)
        for _ in range(2):
            for _ in range(4):
                with_a_node_killed(jobs.fail, *choose.choices((jobs.send, jobs.fail), k=3))
            world.carry_out(jobs.send, timeout=60)
            with_a_node_killed(jobs.delete_target, jobs.fail, jobs.check_reachable)
            with_a_node_killed(jobs.create_target, jobs.fail)
        world.carry_out(jobs.finish, timeout=60)
        assert jobs.dead == jobs.sent
        world.until(lambda: all(map(world.digests_agree, (1, 2, 3))), 60)
        assert world.failures == []
