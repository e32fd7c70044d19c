"""A pipeline of transactions runs through moves and leader changes without an error or a duplicate."""

import asyncio
import random
from itertools import product

import pytest
from support.server_moves import finished, groups_of, start_move
from support.server_world import ServerCluster

from raftq import AsyncClient
from raftq.base.wire import operations as ops

KEYS = 6
MOVES = 5
CASES = [("crash", 1), ("transfer", 1)] + [
    pytest.param(*case, marks=pytest.mark.soak) for case in product(["crash", "transfer"], range(2, 20))
]


class RestartingWorld(ServerCluster):
    def __init__(self, **options):
        self.configs = {}
        super().__init__(**options)

    def launch(self, name):
        """`start` from within a scenario, which cannot wait for it."""
        process, environment = self.machines[name].start()
        process.spawn(self._run(name, environment, self.configs[name]))

    async def _run(self, name, environment, config):
        self.configs[name] = config
        await super()._run(name, environment, config)


async def pipeline(client, is_done):
    """Returns the numbers that were sent, and those that arrived."""
    sent, arrived = [], []

    async def transform():
        async with client.consumer("in") as consumer:
            async for message in consumer:
                async with client.transaction() as transaction:
                    await transaction.send("out", message.body, key=message.key)
                    await transaction.ack(message)

    async def receive():
        while True:
            messages = await client.receive("out", max_messages=5, wait=20)
            await client.ack(messages)
            arrived.extend(int(each.body) for each in messages)

    async with asyncio.TaskGroup() as tasks:
        workers = [tasks.create_task(work()) for work in (transform, receive)]
        while not is_done():
            await client.send("in", b"%d" % len(sent), key=b"%d" % (len(sent) % KEYS))
            sent.append(len(sent))
            await asyncio.sleep(0.03)
        async with asyncio.timeout(10):  # Far less than the visibility timeout.
            while len(arrived) < len(sent):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        for worker in workers:
            worker.cancel()
    return sent, arrived


async def disturb(world, client, choose, fault):
    for _ in range(MOVES):
        partition = choose.randrange(4)
        source = (await groups_of(client, "in"))[partition]
        target = choose.choice(sorted({1, 2, 3} - {source}))
        number = await start_move(client, "in", partition, target)
        await asyncio.sleep(choose.random() * 0.03)
        group, node = choose.choice([source, target]), choose.choice(world.names)
        if fault == "transfer":
            await client._router.call(ops.TRANSFER_LEADER(group=group, name=node), 30)
        elif len(world.nodes) == len(world.names):
            world.kill(node)
            await asyncio.sleep(0.5)
            world.launch(node)
        if choose.random() < 0.2:
            await client._router.call(ops.END_MOVE(move=number, switch=False), 30)
        await finished(client, number)
        await asyncio.sleep(0.2)


@pytest.mark.parametrize(("fault", "seed"), CASES)
def test_every_message_arrives_once_in_the_order_of_its_key(fault, seed):
    async def scenario(admin):
        options = {"partitions": 4, "ordering": "key", "visibility_timeout": 600}
        await admin.create_queue("in", **options)
        await admin.create_queue("out", colocate_with="in", **options)
        async with AsyncClient("n1:70,n2:70,n3:70", outside=world.client_environment) as client:
            moving = asyncio.create_task(disturb(world, admin, random.Random(seed), fault))
            sent, arrived = await pipeline(client, moving.done)
            await moving
        assert sorted(arrived, key=lambda each: each % KEYS) == sorted(sent, key=lambda each: each % KEYS)

    with RestartingWorld(seed=seed) as world:
        world.carry_out(scenario)
        assert world.failures == []
