"""A subscription has its filter in every partition, and never exists without it."""

import pytest
from support.server_world import World

from raftq.errors import InvalidArgument

PAID = {"type": "order.*.paid"}
KEYS = [b"%d" % number for number in range(60)]
HEADERS = [{"type": "order.eu.paid"}, {"type": "refund"}, None] * 20
WANTED = set(KEYS[::3])


@pytest.fixture
def world():
    with World() as world:
        yield world
        assert world.failures == []


async def send_mixed(client):
    return await client.send_many("q", KEYS, keys=KEYS, headers=HEADERS)


async def drain(client, subscription="billing"):
    bodies = set()
    while messages := await client.receive("q", subscription=subscription, max_messages=500):
        await client.ack(messages)
        bodies.update(message.body for message in messages)
    return bodies


def test_a_filter_is_applied_reported_and_never_changed(world):
    async def scenario(client):
        await client.create_queue("q", partitions=6)
        await send_mixed(client)
        await client.subscribe("q", "billing", filter=PAID)
        await client.unsubscribe("q", "default")
        await client.subscribe("q", "billing", filter={"type": ["order.*.paid"] * 2})
        await client.subscribe("q", "billing")
        with pytest.raises(InvalidArgument, match="exists with another filter"):
            await client.subscribe("q", "billing", filter={"type": "refund"})
        await send_mixed(client)
        queue = await client.describe_queue("q", subscription="billing")
        assert (queue.filter, queue.depth, queue.unmatched) == ({"type": ["order.*.paid"]}, 20, 40)
        [stats] = await client.queue_stats("q")
        assert (stats.subscriptions["billing"].filter, stats.unmatched) == (queue.filter, 40)
        assert await drain(client) == WANTED

    world.carry_out(scenario)
