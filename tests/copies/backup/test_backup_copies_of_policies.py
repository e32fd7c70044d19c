"""Moves, backups and standbys of a queue whose subscriptions have options of their own."""

import pytest
from support.backup_world import new_repository
from support.server_moves import groups_of, move
from support.server_world import ServerCluster
from support.standby_world import Sites, sync

from raftq.broker.queue.moving import state_stream
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import UnsupportedVersion

POLICY = {"paused": True, "max_in_flight": 2}


@pytest.fixture
def sites():
    with Sites(groups=(2, 2)) as sites:
        yield sites


async def moved(east, _):
    [source] = await groups_of(east, "orders")
    await move(east, "orders", group=3 - source)
    return east


async def restored(east, west):
    repository = new_repository()
    await restore(west, repository, await create(east, repository))
    return west


async def promoted(east, west):
    await sync(east, west)
    await west.cluster.promote("orders")
    return west


@pytest.mark.parametrize("copied", [moved, restored, promoted])
def test_a_copy_has_the_policy(sites, copied):
    async def scenario(east, west):
        await east.create_queue("orders")
        await east.subscribe("orders", "billing", **POLICY)
        await east.send_many("orders", [b"m"] * 5)
        client = await copied(east, west)
        assert (await client.describe_queue("orders")).policies == {"billing": POLICY}
        assert not await client.receive("orders", subscription="billing")
        await client.resume_queue("orders", subscription="billing")
        assert len(await client.receive("orders", subscription="billing", max_messages=9)) == 2

    sites.run(scenario)


def test_only_a_copy_with_options_needs_level_10(sites, monkeypatch):
    encode, exported = state_stream.encode, []

    def noting(export, **options):
        parts = list(encode(export, **options))
        exported.append((state_stream.needed_level(parts) == 10, b"policy" in b"".join(parts)))
        return iter(parts)

    async def scenario(east, _):
        await east.create_queue("orders")
        await east.pause_queue("orders", subscription="default")
        await create(east, new_repository())
        await east.resume_queue("orders", subscription="default")
        await create(east, new_repository())

    monkeypatch.setattr(state_stream, "encode", noting)
    sites.run(scenario)
    assert exported == [(True, True), (False, False)]


def test_level_9_refuses_a_restore_before_it_creates_a_queue():
    repository = new_repository()

    async def back_up(client):
        for name in "plain", "orders":
            await client.create_queue(name)
        await client.subscribe("orders", "billing", delivery_limit=3)
        return await create(client, repository)

    async def refuse(client):
        with pytest.raises(UnsupportedVersion, match="subscription 'billing' of queue 'orders'"):
            await restore(client, repository, manifest)
        assert await client.list_queues() == []
        await restore(client, repository, manifest, names={"plain": "plain"})

    with ServerCluster("n1") as world:
        manifest = world.carry_out(back_up)
    with ServerCluster("n1", seed=9, max_feature_level=9) as world:
        world.carry_out(refuse)
