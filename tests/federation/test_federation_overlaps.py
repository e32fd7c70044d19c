"""Calls that overlap a move of a queue, or a change of the registry's shards."""

import asyncio

import pytest
from federation_world import bodies, numbered, republishing, simulate, simulated, take_all

import raftq
from raftq.base.wire import operations as ops
from raftq.broker.server.registry.links import ShardLinks
from raftq.federation.moves.republishing import RepublishingMove

pytestmark = pytest.mark.simulation

NAMES = [f"q{number}" for number in range(8)]


@republishing
async def test_a_message_that_is_acknowledged_while_a_move_waits_is_not_copied(world, client):
    await client.create_queue("q", clusters=["a"], visibility_timeout=30)
    await client.send_many("q", [b"held", b"waiting"])
    [held] = await client.receive("q", max_messages=1)
    moving = asyncio.create_task(client.move_queue("q", "b"))
    await asyncio.wait([moving], timeout=10)
    if not moving.done():
        await held.ack()
    await moving
    assert bodies(await take_all(client)) == [b"waiting"], "the move has not waited for the consumer"


@republishing
async def test_a_federated_subscribe_is_refused_during_a_move(world, client):
    await client.create_queue("q", clusters=["a"], visibility_timeout=30)
    await client.send("q", b"holds the move up")
    [held] = await client.receive("q")
    moving = asyncio.create_task(client.move_queue("q", "b"))
    await asyncio.sleep(5)
    with pytest.raises(raftq.Busy, match="being moved"):
        await client.subscribe("q", "late")
    await held.ack()
    await moving
    assert list((await client.describe_queue("q")).subscriptions) == ["default"]


def test_auto_ack_yields_no_message_twice_during_a_move(monkeypatch):
    switch = RepublishingMove._switch
    yielded = []

    async def consume(client):
        async with client.consumer("q", auto_ack=True, prefetch=2) as consumer:
            async for message in consumer:
                yielded.append(message.body)
                await asyncio.sleep(0.05)

    async def scenario(world, client):
        async def switch_later(move):
            await asyncio.sleep(1)  # Both parts have the remaining messages meanwhile.
            consuming.cancel()
            await asyncio.wait([consuming])
            await switch(move)

        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(300))
        consuming = asyncio.create_task(consume(client))
        await asyncio.sleep(1)
        monkeypatch.setattr(RepublishingMove, "_switch", switch_later)
        async with world.client() as mover:
            await mover.move_queue("q", "b")
        rest = bodies(await take_all(client))
        assert yielded
        assert rest
        assert set(yielded).isdisjoint(rest), "messages that auto_ack has yielded are delivered again"

    simulate(scenario, republishes=True)


def test_a_listing_that_overlaps_a_change_of_the_ring_has_every_queue(monkeypatch):
    """The home cluster has read the old ring, and its only shard has given records away before it is asked."""
    call = ShardLinks.call
    changes = []

    async def call_after_change(links, peer, request):
        if changes and request["do"] == ops.SHARD_PAGE.name and request.get("after"):
            await changes.pop()()
        return await call(links, peer, request)

    async def scenario(world, client):
        await client.add_shard("a")
        for name in NAMES:
            await client.create_queue(name, clusters=["c"])
        async with world.client() as operator:
            changes.append(lambda: operator.add_shard("b"))
            listed = await client.list_queues()
        assert not changes
        assert sorted(each.name for each in listed) == NAMES, "the listing lacks queues"

    monkeypatch.setattr(ShardLinks, "call", call_after_change)
    simulate(scenario)


@simulated
async def test_no_queue_looks_absent_until_its_lost_shard_is_rebuilt(world, client):
    for shard in "ab":
        await client.add_shard(shard)
    for name in NAMES:
        await client.create_queue(name, clusters=["c"])
    async with world.direct("c") as direct:
        for name in NAMES:
            await direct.create_queue(f"local-{name}")
    world.power_loss("b")
    async with world.client(timeout=5) as operator:
        with pytest.raises(raftq.InvalidArgument, match="repeat"):  # It asks what to do with the local queues.
            await operator.remove_shard("b", force=True)
        with pytest.raises(raftq.Busy, match="not rebuilt yet"):
            await operator.list_queues()
