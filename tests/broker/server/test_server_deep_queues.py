"""A group raises its feature level when a deep backlog needs that, and not before."""

import asyncio

import pytest
from support.server_world import ServerCluster

from raftq.broker.queue.administration import operations, tick
from raftq.broker.server.subscriptions import subscription_copies


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world


@pytest.mark.parametrize(
    ("options", "way"),
    [({"ordering": "key"}, "subscribe"), ({"fair": True}, "subscribe"), ({"max_messages": 200}, "without markers")],
    ids=str,
)
def test_a_subscription_joins_beside_scattered_reminders(world, monkeypatch, options, way):
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 4)
    if way == "without markers":
        monkeypatch.setattr(subscription_copies, "MAX_CURSORS", 0)

    async def scenario(client):
        await client.create_queue("jobs", partitions=2 if way == "subscribe" else 1, **options)
        bodies = [b"%02d" % number for number in range(60)]
        await client.send_many("jobs", bodies, keys=bodies, delay=[10, None] * 30)
        while handled := await client.receive("jobs", max_messages=60, wait=1):
            await client.ack(handled)
        await client.subscribe("jobs", "recent", start="latest")
        await client.subscribe("jobs", "billing")
        received = []
        while len(received) < 30:
            received += await client.receive("jobs", subscription="billing", max_messages=60, wait=5)
        assert sorted(message.body for message in received) == bodies[::2]

    world.carry_out(scenario)


def test_a_bounded_queue_with_a_filter_asks_no_room_for_settled_messages(world, monkeypatch):
    monkeypatch.setattr(operations, "MAX_SUBSCRIBE_RANGES", 4)

    async def scenario(client):
        await client.create_queue("jobs", max_messages=30)
        await client.subscribe("jobs", "refunds", filter={"type": "refund"})
        for _ in range(8):
            await client.send_many("jobs", [b"x"] * 10, delay=[600] + [None] * 9)
            await client.ack(await client.receive("jobs", max_messages=9, wait=1))
        await client.subscribe("jobs", "billing")
        assert (await client.describe_queue("jobs", subscription="billing")).delayed == 8

    world.carry_out(scenario)


def test_many_overdue_expiries_do_not_hold_up_a_fresh_message(world, monkeypatch):
    monkeypatch.setattr(tick, "STEP_WORK", 2)

    async def scenario(client):
        await client.create_queue("jobs")
        for count in 40, 400:
            lifetimes = [1 + number % 2 / 1_000 for number in range(count)]
            await client.send_many("jobs", [b"old"] * count, ttl=lifetimes)
            await asyncio.sleep(5)
        await client.send("jobs", b"fresh")
        assert [message.body for message in await client.receive("jobs", wait=30)] == [b"fresh"]

    world.carry_out(scenario)
