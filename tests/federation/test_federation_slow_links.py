"""A slow link to a cluster is no outage, for a federated client or a mirror."""

import asyncio
import random

import pytest
from federation_world import simulate

from raftq.federation.mirrors.mirror import Mirror
from raftq.sim.environment.slow_link import SimSlowLink


def shape(world, host, *, mbit, round_trip):
    up, down = (
        SimSlowLink(delay_us=int(round_trip * 500_000), bytes_per_second=mbit * 125_000, buffer_bytes=1 << 20)
        for _ in range(2)
    )
    for node in world.machines:
        world.fabric.lines[host, node], world.fabric.lines[node, host] = up, down


def noise(size):
    return random.Random(size).randbytes(size)


@pytest.mark.parametrize("round_trip", [pytest.param(0.0, marks=pytest.mark.soak), 1.0])
def test_a_federated_client_sends_and_consumes(round_trip, caplog):
    async def scenario(world, near):
        await near.create_queue("q")
        shape(world, "far", mbit=1, round_trip=round_trip)
        async with world.client("far", timeout=20) as far:
            await far.send("q", noise(1_000_000))
            async with far.producer("q") as producer:
                for _ in range(15):
                    await producer.submit(noise(200_000))
            async with far.consumer("q") as consumer:
                for _ in range(16):
                    message = await anext(consumer)
                    assert message.delivery_count == 1
                    await message.ack()
        assert not await near.receive("q")

    simulate(scenario, members="a")
    assert "unavailable" not in caplog.text


def test_a_mirror_copies_a_message_that_takes_longer_than_its_timeout():
    async def scenario(world, _):
        async with world.direct("a", timeout=5) as a, world.direct("b", timeout=5) as b:
            await a.create_queue("q")
            await a.send("q", noise(1_000_000))
            await b.list_queues()
            shape(world, "app", mbit=1, round_trip=0.1)
            async with asyncio.timeout(25):
                await Mirror(a, b, "q").run(once=True)
            assert (await b.describe_queue("q")).depth == 1

    simulate(scenario, members="", outsiders="ab")
