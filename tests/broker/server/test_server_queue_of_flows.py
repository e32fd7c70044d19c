"""Goal: a flow that a worker holds raises no alert, but one that is dead or not taken does.

Method: a whole node on a simulated machine. A queue of another name gets the same treatment.
"""

import asyncio

import pytest
from support.server_world import ServerCluster

FLOWS, OTHER = "shop.raftq-flows", "shop.default"
COUNT = 12
OLD_SECONDS = 30


@pytest.fixture
def world():
    with ServerCluster("n1", groups=1) as world:
        yield world
        assert world.failures == []


async def take(client, queue, seconds):
    """Receive the messages one by one, because an expiry counts only for the oldest of a batch."""
    messages = []
    while len(messages) < COUNT:
        messages += await client.receive(queue, max_messages=1, wait=60, visibility_timeout=seconds)
    return messages


async def figures(client, queue):
    """Return whether its oldest message is old, and whether it is failing."""
    [stats] = await client.queue_stats(queue)
    own = stats.subscriptions["default"]
    assert own.is_failing == any(each.code == "failing" for each in await client.why(queue))
    return own.oldest_age >= OLD_SECONDS, own.is_failing


async def fill(client, queue):
    await client.create_queue(queue, delivery_limit=None)
    await client.send_many(queue, [b"x"] * COUNT)


@pytest.mark.parametrize("queue", [FLOWS, OTHER])
def test_only_flows_may_stay_in_flight_through_crashes(world, queue):
    async def scenario(client):
        await fill(client, queue)
        for _ in range(4):
            await take(client, queue, 1)
        await take(client, queue, 600)
        await asyncio.sleep(OLD_SECONDS)
        assert await figures(client, queue) == (queue == OTHER, queue == OTHER)
        assert ("They are flows" in (await client.why(queue))[-1].text) == (queue == FLOWS)

    world.carry_out(scenario)


def test_a_flow_that_no_worker_takes_is_old_and_dead_ones_are_failing(world):
    async def scenario(client):
        await fill(client, FLOWS)
        await asyncio.sleep(OLD_SECONDS + 1)
        assert await figures(client, FLOWS) == (True, False)
        await client.nack(await take(client, FLOWS, 60), delay=5, count=False, reason="no key")
        assert await figures(client, FLOWS) == (True, False)
        await client.nack(await take(client, FLOWS, 60), delay=5, count=False)
        assert await figures(client, FLOWS) == (False, False)
        await client.nack(await take(client, FLOWS, 60), reject=True, reason="step 1 has failed")
        assert await figures(client, FLOWS) == (False, True)

    world.carry_out(scenario)
