"""An idle cluster and its idle clients do little, and notice changes and failures as fast as busy ones."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import pytest
from support.server_world import CLIENT_PORT

from raftq.base.limits import REBALANCE_DELAY_US, SECOND
from raftq.base.wire import handshake
from raftq.client.client import AsyncClient
from raftq.client.transport.routing import Router


@pytest.fixture
def polls(monkeypatch):
    """How often each router has polled the routes."""
    counts, discover = Counter(), Router._discover
    monkeypatch.setattr(Router, "_discover", lambda self: counts.update([self]) or discover(self))
    return counts


def queue_group(world):
    """The leading replica of the group of the queue "q"."""
    (group,) = world.nodes["n1"].metadata.queue("q").groups
    replicas = (node.host.groups[group] for node in world.nodes.values())
    return next(each for each in replicas if each.leading)


@asynccontextmanager
async def idle_consumer(world, admin):
    """Yields the router of a consumer that knows only its leader, and has been waiting for a while."""
    await admin.create_queue("q", partitions=1)
    await asyncio.sleep(REBALANCE_DELAY_US / SECOND + 5)
    url = f"raftq://{queue_group(world).leader_node}:{CLIENT_PORT}"
    async with AsyncClient(url, outside=world.client_environment) as client, client.consumer("q"):
        await asyncio.sleep(6)
        yield client._router


@pytest.mark.parametrize(("has_feature", "expected"), [(True, 0), (False, 3)])
def test_an_idle_consumer_polls_only_nodes_that_send_no_checksum(world, polls, monkeypatch, has_feature, expected):
    if not has_feature:
        monkeypatch.setattr(handshake, "ROUTES", "unknown to the client")

    async def scenario(admin):
        async with idle_consumer(world, admin) as router:
            polls.clear()
            await asyncio.sleep(15)
            assert polls[router] == expected

    world.carry_out(scenario)


def test_an_idle_consumer_learns_of_a_change_elsewhere_and_stops_polling_again(world, polls):
    async def scenario(admin):
        async with idle_consumer(world, admin) as router:
            old = router._leaders.of(0)
            new = min({*world.names} - {old})
            world.nodes[old].host.groups[0].transfer(new)
            await asyncio.sleep(5.3)
            assert router._leaders.of(0) == new
            polls.clear()
            await asyncio.sleep(11)
            assert not polls[router]

    world.carry_out(scenario)


def test_an_idle_consumer_that_knows_one_node_gives_up_on_it_when_it_freezes(world):
    async def scenario(admin):
        async with idle_consumer(world, admin) as router:
            (connection,) = router._connections.values()
            world.machines[connection.node].pause()
            await asyncio.sleep(3.6)
            assert connection.has_timed_out

    world.carry_out(scenario)
