"""A move whose source, copy or record is lost leaves a working queue with every message that survived.

Giving up a cluster ends a move in the same way, whether the registry still has its record or rebuilds it.
"""

import asyncio

import pytest
from federation_interruptions import InterruptedMoveError, interrupt_move, store_republishing_move
from federation_world import bodies, numbered, simulate, take_all, until

from raftq.base.wire import operations as ops
from raftq.federation import federation_admin
from raftq.federation.moves import move_ending

pytestmark = pytest.mark.simulation


async def give_up(world, client, cluster, shard):
    world.power_loss(cluster)
    if cluster == shard:
        await client.remove_shard(cluster, force=True)
    await client.remove_cluster(cluster, force=True)


async def check_works(world, client):
    """Every part takes messages, and keeps none after they are consumed."""
    await client.send_many("q", numbered(20), keys=numbered(20))
    assert sorted(bodies(await take_all(client))) == sorted(numbered(20))
    for cluster in (await client.get_queue("q")).clusters:
        async with world.direct(cluster) as direct:
            subscriptions = (await direct.describe_queue("q")).subscriptions
            assert {name: each.depth for name, each in subscriptions.items()} == {"default": 0}


@pytest.mark.parametrize("step", ["finish", "_complete_config", "end_move"])
@pytest.mark.parametrize("clusters", ["a", "ac"])
@pytest.mark.parametrize("shard", ["a", "c"])
def test_a_complete_copy_replaces_its_lost_source(shard, clusters, step, monkeypatch):
    async def interrupt(*_, **__):
        raise InterruptedMoveError

    async def scenario(world, client):
        await client.add_shard(shard)
        await client.create_queue("q", clusters=list(clusters))
        await client.send_many("q", numbered(20), keys=numbered(20))
        with monkeypatch.context() as patch:
            patch.setattr(move_ending, step, interrupt)
            with pytest.raises(InterruptedMoveError):
                await client.move_queue("q", "b", source="a")
        await give_up(world, client, "a", shard)
        assert sorted(bodies(await take_all(client))) == sorted(numbered(20))
        await check_works(world, client)

    simulate(scenario)


@pytest.mark.parametrize("shard", ["a", "c"])
def test_an_incomplete_copy_of_a_lost_source_is_deleted(shard):
    async def scenario(world, client):
        await client.add_shard(shard)
        await client.create_queue("q", clusters=["a", "c"])
        await interrupt_move(client, "copying", source="a")
        await give_up(world, client, "a", shard)
        async with world.direct("b") as b:
            assert await b.list_queues() == []
        await check_works(world, client)

    simulate(scenario)


def test_a_rebuild_leaves_an_import_alone_that_is_no_move():
    async def scenario(world, client):
        await client.add_shard("a")
        async with world.direct("b") as b:
            queue = await b.create_queue("q")
            await b.call(ops.BEGIN_IMPORT(name="q", id=queue.id, note="a backup"))
            world.power_loss("a")
            await client.remove_shard("a", force=True, unnoted="skip")
            assert (await move_ending.import_of(b, queue.id))["phase"] == "copying"
            assert (await b.get_queue("q")).id == queue.id

    simulate(scenario)


def test_a_rebuild_finishes_an_exact_move_whose_copy_has_lost_its_label(monkeypatch):
    async def interrupt(*_, **__):
        raise InterruptedMoveError

    async def scenario(world, client):
        await client.add_shard("c")
        await client.create_queue("q", clusters=["a"])
        with monkeypatch.context() as patch:
            patch.setattr(move_ending, "end_move", interrupt)
            with pytest.raises(InterruptedMoveError):
                await client.move_queue("q", "b")
        await give_up(world, client, "c", "c")
        await check_works(world, client)

    simulate(scenario)


@pytest.mark.parametrize("step", ["switching", "closed", "unsubscribed", "deleted"])
@pytest.mark.parametrize(("lost", "shard"), [("a", "a"), ("a", "c"), ("c", "c")])
def test_a_move_that_publishes_again_leaves_no_subscription_behind(lost, shard, step):
    async def scenario(world, client):
        await client.add_shard(shard)
        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(20))
        await store_republishing_move(client, step, numbered(20))
        await give_up(world, client, lost, shard)
        assert set(bodies(await take_all(client))) == set(numbered(20))
        await check_works(world, client)

    simulate(scenario)


def test_a_repeated_rebuild_ends_the_moves_that_the_first_has_left(monkeypatch):
    rebuild = federation_admin.rebuild

    async def rebuild_until_stored(registry, *arguments):
        async def interrupt(_name):
            raise InterruptedMoveError

        with monkeypatch.context() as patch:
            patch.setattr(registry, "fetch", interrupt)
            await rebuild(registry, *arguments)
        raise InterruptedMoveError

    async def scenario(world, client):
        await client.add_shard("c")
        await client.create_queue("q", clusters=["a"])
        await store_republishing_move(client, "closed")
        world.power_loss("c")
        with monkeypatch.context() as patch:
            patch.setattr(federation_admin, "rebuild", rebuild_until_stored)
            with pytest.raises(InterruptedMoveError):
                await client.remove_shard("c", force=True)
        await until(lambda: not world.nodes["h0"].metadata.machine.shard_role.map.previous)
        await client.remove_shard("c", force=True)
        await check_works(world, client)

    simulate(scenario)


def test_a_queue_of_the_target_does_not_replace_a_lost_source():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "c"])
        await interrupt_move(client, "preparing", source="a")
        async with world.direct("b") as b:
            await b.create_queue("q")
            await b.send("q", b"own")
            await give_up(world, client, "a", None)
            await asyncio.sleep(2)
            await check_works(world, client)
            assert bodies(await take_all(b)) == [b"own"]

    simulate(scenario)
