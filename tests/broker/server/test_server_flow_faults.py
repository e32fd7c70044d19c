"""Random consumers under faults. Deliveries never expire here, so a forgotten one is never handled."""

import asyncio
import random
from contextlib import suppress

import pytest
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.client.client import AsyncClient
from raftq.errors import RaftqError

pytestmark = pytest.mark.simulation

SECONDS = 4
FAULTS = ("none", "connections", "kill", "isolate", "link", "transfer")


class Run:
    def __init__(self, world, seed):
        self.world = world
        self.choose = random.Random(seed)
        self.sent = set()
        self.handled = set()
        self.is_ending = False

    async def work(self, client):
        choose = self.choose
        while not self.is_ending:
            with suppress(RaftqError, TimeoutError):
                await choose.choice((self.consume, self.consume, self.receive))(client)

    async def consume(self, client):
        choose = self.choose
        prefetch = choose.choice((None, 1, 1, 2, 7))
        async with client.consumer("q", prefetch=prefetch, reconnect=True) as consumer:
            for _ in range(choose.randrange(1, 30)):
                async with asyncio.timeout(choose.choice((0.01, 2, 2, 2, 2))):
                    message = await anext(consumer)
                self.handled.add(message.body)
                await asyncio.sleep(choose.choice((0, 0, 0.002, 0.02)))
                await message.ack()
                if not choose.randrange(10):
                    consumer.prefetch = choose.choice((0, 1, 5))

    async def receive(self, client):
        async with asyncio.timeout(self.choose.choice((0.005, 0.03, 5))):
            messages = await client.receive("q", max_messages=3, wait=self.choose.random())
        self.handled.update(message.body for message in messages)
        await client.ack(messages)

    async def produce(self, client):
        for number in range(10**6):
            bodies = [b"%d.%d" % (number, each) for each in range(self.choose.choice((1, 1, 1, 4)))]
            with suppress(RaftqError):
                await client.send_many("q", bodies)
                self.sent.update(bodies)
            await asyncio.sleep(self.choose.random() / 25)

    def fault(self, kind):
        world, name = self.world, self.choose.choice(self.world.names)
        other = self.choose.choice([each for each in world.names if each != name])
        if kind == "kill":
            world.kill(name)
            world.run(0.3)
            world.start(name)
        elif kind == "isolate":
            world.isolate(name)
        elif kind == "link":
            world.fabric.partition([name], [self.choose.choice((other, "client"))])
        elif kind == "connections":
            for connection in list(world.nodes[name].listener.connections.values()):
                world.machines[name].process.call(connection.abort)
        elif kind == "transfer":
            for group in world.nodes[name].host.groups.values():
                world.machines[name].process.call(group.transfer, other)
        world.run(self.choose.random())
        world.fabric.heal()

    async def scenario(self):
        url = f"raftq://{','.join(f'{name}:{CLIENT_PORT}' for name in self.world.names)}"
        clients = [AsyncClient(url, outside=self.world.client_environment) for _ in range(3)]
        partitions = self.choose.choice((1, 2, 6))
        await clients[0].create_queue("q", partitions=partitions, visibility_timeout="1h")
        workers = [asyncio.create_task(self.work(clients[each % 2])) for each in range(4)]
        producer = asyncio.create_task(self.produce(clients[2]))
        await asyncio.sleep(SECONDS)
        producer.cancel()
        self.is_ending = True
        await asyncio.gather(*workers)
        # The clients stay open, because closing them would requeue what they have forgotten.
        with suppress(TimeoutError):
            async with asyncio.timeout(15), clients[2].consumer("q") as consumer:
                while not self.sent <= self.handled:
                    self.handled.add((message := await anext(consumer)).body)
                    await message.ack()
        for client in clients:
            await client.close()


def check(seed):
    with ServerCluster(seed=seed, groups=3) as world:
        run = Run(world, seed)
        world.leader(3)
        task = world.client_process.spawn(run.scenario())
        world.run(0.5)
        while not run.is_ending:
            run.fault(run.choose.choice(FAULTS))
        world.until(task.done, 120)
        task.result()
        assert len(run.sent) > 10
        assert run.sent - run.handled == set()
        assert world.failures == []


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(2))
def test_no_message_stays_in_flight_to_nobody(seed):
    check(seed)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(2, 60))
def test_no_message_stays_in_flight_to_nobody_with_more_seeds(seed):
    check(seed)
