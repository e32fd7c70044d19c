"""How soon a federated client gives up on a cluster, after earlier delays."""

import asyncio
import contextvars

import pytest
from federation_world import simulate

from raftq.base.limits import SECOND
from raftq.sim.environment.slow_link import SimSlowLink
from raftq.sim.faults.mutations import planted

FAILOVER_SECONDS = 3


def later(world, seconds, action):
    world.loop.call_after(round(seconds * SECOND), action, context=contextvars.Context())


async def seconds_to_fail_over(world, client, failure):
    began = world.loop.time()
    later(world, 0, getattr(world.machines["b"], failure))
    await asyncio.sleep(0.01)
    assert {each.cluster for each in await client.send_many("q", [b"x"] * 2)} == {"a"}
    return world.loop.time() - began


@pytest.mark.parametrize(("failure", "bugs"), [("kill", []), ("pause", []), ("kill", ["client_pause_blames_nodes"])])
def test_a_freeze_of_the_client_is_not_held_against_a_cluster(failure, bugs):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", [b"x"] * 2)
        member, process = client._registry.member("b"), world.outside["app"][0]
        later(world, 0.000_01, process.pause)
        later(world, 20, process.resume)
        await member.probe(30)
        await asyncio.sleep(1)
        assert (member.allow(1) > 1) == bool(bugs)
        assert await seconds_to_fail_over(world, client, failure) < FAILOVER_SECONDS

    with planted(*bugs):
        simulate(scenario, members="ab")


def test_a_slow_cluster_that_refuses_connections_gets_no_extra_time():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", [b"x"] * 2)
        lines = world.fabric.lines
        lines["b", "app"] = SimSlowLink(delay_us=SECOND, bytes_per_second=10**9, buffer_bytes=10**6)
        await asyncio.sleep(15)
        assert client._registry.member("b").allow(1) >= 3
        assert client._registry.member("a").allow(1) == 1
        lines["b", "app"] = SimSlowLink(delay_us=100, bytes_per_second=10**9, buffer_bytes=10**6)
        await asyncio.sleep(2)
        assert await seconds_to_fail_over(world, client, "kill") < FAILOVER_SECONDS

    simulate(scenario, members="ab")
