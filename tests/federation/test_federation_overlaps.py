"""Calls that overlap a move of a queue, or a change of the registry's shards."""

import pytest
from federation_interruptions import interrupt_move
from federation_world import simulate, simulated

import raftq
from raftq.base.wire import operations as ops
from raftq.broker.server.registry_shards import ShardLinks

pytestmark = pytest.mark.simulation

NAMES = [f"q{number}" for number in range(8)]


@simulated
async def test_a_federated_subscribe_is_refused_during_a_move(world, client):
    await client.create_queue("q", clusters=["a"])
    await interrupt_move(client, "copying")
    with pytest.raises(raftq.Busy, match="being moved"):
        await client.subscribe("q", "late")
    await client.move_queue("q", "b")
    assert list((await client.describe_queue("q")).subscriptions) == ["default"]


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
