"""Transactions of the real client over real nodes that die: all of it is there once, whatever is lost."""

import asyncio

import pytest
from support.server_world import CLIENT_PORT, NAMES, ServerCluster

from raftq.client.client import AsyncClient
from raftq.errors import TransactionAborted
from raftq.sim.environment.hardware import Hardware

URL = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in NAMES)
COMMIT_US = 1_300
"""A commit takes less on this quiet cluster."""


class Pipeline:
    """Two queues that lie together, and a client."""

    def __init__(self, world, *, partitions=1, **options):
        self.world = world
        self.client = AsyncClient(URL, outside=world.client_environment, timeout=20.0)
        self.run(self.client.create_queue("in", partitions=partitions, **options))
        self.run(self.client.create_queue("out", partitions=partitions, colocate_with="in"))
        self.ending = False
        self.committing = False

    def begin(self, work):
        return self.world.client_process.spawn(work)

    def run(self, work, seconds=60):
        task = self.begin(work)
        self.world.until(task.done, seconds)
        return task.result()

    async def move(self, *, max_messages=1, wait=0.0):
        """One transaction; how many messages it moved."""
        async with self.client.transaction() as tx:
            messages = await tx.receive("in", max_messages=max_messages, wait=wait)
            for message in messages:
                await tx.send("out", message.body, key=message.key)
            await tx.ack(messages)
            self.committing = True
        assert len(tx.receipts) == len(messages)
        return len(messages)

    async def work(self):
        """Moves messages until there are no more; what was held for too long is moved again."""
        while True:
            try:
                moved = await self.move(max_messages=5, wait=0.2)
            except TransactionAborted:
                continue
            if self.ending and not moved:
                return

    async def there(self, queue, partitions=1):
        """All messages in the log of a queue."""
        found = []
        for partition in range(partitions):
            reader = self.client.reader(queue, partition=partition, follow=False)
            found += [message.body async for message in reader]
        return found


def test_a_consumer_that_dies_before_its_commit_has_acknowledged_and_sent_nothing():
    with ServerCluster(groups=1) as world:
        pipeline = Pipeline(world)
        pipeline.run(pipeline.client.send("in", b"input"))
        machine = Hardware(world.loop, world.fabric, "consumer", seed=1)
        process, environment = machine.start()
        acked = []

        async def consume():
            # A process that is killed never leaves the block.
            tx = await AsyncClient(URL, outside=environment).transaction().__aenter__()
            [message] = await tx.receive("in", wait=5)
            await tx.send("out", b"output")
            await message.ack()
            acked.append(message.body)

        process.spawn(consume())
        world.until(lambda: acked)
        world.run(1)
        machine.kill()
        again = pipeline.run(pipeline.client.receive("in", wait=5))
        assert [message.body for message in again] == [b"input"]
        assert pipeline.run(pipeline.there("out")) == []


@pytest.mark.parametrize("power", [False, True], ids=["kill", "power loss"])
def test_the_leader_is_lost_at_every_point_of_a_commit(power):
    """Goal: at no instant is half of a transaction kept. Method: the same commit, cut later each time."""
    with ServerCluster(groups=1) as world:
        pipeline = Pipeline(world)
        expected = []
        for after in range(0, COMMIT_US, 65):
            expected.append(b"%d" % after)
            pipeline.run(pipeline.client.send("in", expected[-1]))
            pipeline.committing = False
            moving = pipeline.begin(pipeline.move())
            world.until(lambda: pipeline.committing)
            world.loop.run_for(after)
            leader = world.leader(1)
            if power:
                world.machines[leader].power_loss()
                del world.nodes[leader]
            else:
                world.kill(leader)
            world.until(moving.done, 20)
            assert moving.result() == 1
            world.start(leader)
            queue = pipeline.run(pipeline.client.describe_queue("in"))
            assert (queue.depth, queue.counts.settled) == (0, len(expected))
            assert pipeline.run(pipeline.there("out")) == expected
        world.until(lambda: world.digests_agree(1))


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.end_to_end
def test_a_pipeline_under_kills_moves_every_message_once(seed):
    with ServerCluster(seed=seed) as world:
        pipeline = Pipeline(world, partitions=3, visibility_timeout=1.0, delivery_limit=None)
        bodies = [b"%d" % number for number in range(200)]
        workers = [pipeline.begin(pipeline.work()) for _ in range(4)]

        async def publish():
            for start in range(0, len(bodies), 10):
                some = bodies[start : start + 10]
                await pipeline.client.send_many("in", some, keys=some)
                await asyncio.sleep(0.1)

        publishing = pipeline.begin(publish())
        for number in range(8):
            world.run(0.3 + 0.05 * number)
            leader = world.leader(1 + number % 3)
            world.kill(leader)
            world.run(0.2)
            world.start(leader)
        world.until(publishing.done, 30)
        publishing.result()
        pipeline.ending = True
        world.until(lambda: all(worker.done() for worker in workers), 60)
        for worker in workers:
            worker.result()
        assert sorted(pipeline.run(pipeline.there("out", 3))) == sorted(bodies)
        assert pipeline.run(pipeline.client.describe_queue("in")).counts.settled == len(bodies)
