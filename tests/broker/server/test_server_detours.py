"""Who leads may change while nobody asks for anything: clients notice it later, and go straight again.

Method: whole nodes on simulated machines, real clients, and a record of what nodes pass on for them.
"""

import asyncio

import pytest
from support.server_world import NAMES, ServerCluster

from raftq.base.ids import METADATA_GROUP
from raftq.base.wire import cbor
from raftq.base.wire.frames import FORWARDED_REPLY, FrameKind
from raftq.base.wire.handshake import FORWARDED_REPLIES
from raftq.broker.server.routing.router import Router
from raftq.sim.environment.sim_network import Latency

PASSED_ON = 2.0
"""Seconds until nothing goes by way of another node any more; usually it is a third of one."""

DISTANT = Latency(micros_min=3_000, micros_max=4_000, spike_one_in=1_000_000_000)
"""A slow network, on which a busy publisher makes fewer requests for the simulator to run."""


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        yield world
        assert world.failures == []


@pytest.fixture
def passed_on(monkeypatch):
    """Kinds of the requests about queues that went by way of another node."""
    kinds = []
    forward = Router.forward

    def recording(self, request, group):
        if group != METADATA_GROUP:
            kinds.append(request.kind)
        forward(self, request, group)

    monkeypatch.setattr(Router, "forward", recording)
    return kinds


async def busy_publisher(client):
    """There is always something on its way, so that there is no pause in which to change."""

    async def one():
        while True:
            await client.send("q", b"x")

    await asyncio.gather(*(one() for _ in range(40)))


async def consumer(client):
    async with client.consumer("q") as consumer:
        async for message in consumer:
            await message.ack()


async def reader(client):
    async for _ in client.reader("q", follow=True):
        pass


async def publisher_and_consumer(client):
    await asyncio.gather(busy_publisher(client), consumer(client))


async def publisher_and_reader(client):
    await asyncio.gather(busy_publisher(client), reader(client))


@pytest.mark.soak_cases("busy_publisher")
@pytest.mark.parametrize("work", [busy_publisher, publisher_and_consumer, publisher_and_reader])
def test_clients_follow_a_leadership_that_is_handed_over(world, passed_on, work):
    world.fabric.set_latency(DISTANT)
    world.connect("n1").create("q")
    group = next(number for number in world.nodes["n1"].host.groups if number != METADATA_GROUP)
    old = world.leader(group)
    new = next(name for name in NAMES if name != old)

    async def scenario(client):
        await client.send("q", b"x")
        await client.ack(await client.receive("q"))
        # Nothing is on its way that could be refused and say where to go.
        world.machines[old].process.call(world.group(old, group).transfer, new)
        await asyncio.sleep(1)
        assert world.group(new, group).leading
        working = asyncio.ensure_future(work(client))
        await asyncio.sleep(PASSED_ON)
        assert passed_on
        passed_on.clear()
        await asyncio.sleep(1)
        assert passed_on == []
        assert not working.done()
        working.cancel()

    world.carry_out(scenario)


def test_in_a_larger_cluster_clients_learn_every_leader_from_any_node(passed_on):
    names = tuple(f"n{number}" for number in range(1, 6))
    with ServerCluster(*names, groups=5) as world:
        world.fabric.set_latency(DISTANT)
        queue = world.connect("n1").create("q", partitions=5)
        groups = [each["group"] for each in queue["partitions"]]
        hosts = [[name for name in names if group in world.nodes[name].host.groups] for group in groups]
        assert len(set(map(tuple, hosts))) > 1, "no node has them all"

        async def scenario(client):
            working = asyncio.ensure_future(busy_publisher(client))
            await asyncio.sleep(PASSED_ON + 1)
            assert passed_on == []
            working.cancel()

        world.carry_out(scenario)


def test_a_client_that_cannot_reach_the_leader_is_rarely_delayed_by_trying(world, passed_on):
    world.connect("n1").create("q")
    group = next(number for number in world.nodes["n1"].host.groups if number != METADATA_GROUP)
    old = world.leader(group)
    new = next(name for name in NAMES if name != old)

    async def scenario(client):
        async def whole():
            begun = asyncio.get_running_loop().time()
            await client.send("q", b"x")
            await client.ack(await client.receive("q"))
            return asyncio.get_running_loop().time() - begun

        await whole()
        world.fabric.partition(["client"], [new])
        world.machines[old].process.call(world.group(old, group).transfer, new)
        await asyncio.sleep(1)
        assert world.group(new, group).leading
        took = []
        # In these fifteen seconds the client looks for the leader many times.
        for _ in range(140):
            took.append(await whole())
            await asyncio.sleep(0.1)
        assert sum(each > 0.1 for each in took) <= 3
        assert passed_on

    world.carry_out(scenario)


def test_only_clients_that_opt_in_see_the_forwarded_flag(world):
    client = world.connect("n1")
    queue = client.create("q")
    group = next(number for number in world.nodes["n1"].host.groups if number != METADATA_GROUP)
    if world.leader(group) == "n1":
        world.machines["n1"].process.call(world.group("n1", group).transfer, "n2")
        world.leader(group, among=["n2"])
    newer = world.connect("n1", greet=False)
    newer.greet(FORWARDED_REPLIES)
    for each, flags in ((client, 0), (newer, FORWARDED_REPLY)):
        heard = each.ask_publish(queue, [b"x"])
        each.reply(heard)
        assert heard.flags == flags
    heard = newer.ask(FrameKind.CONTROL, cbor.encode({"do": "status"}))
    newer.reply(heard)
    assert heard.flags == 0
