"""Moves that meet a record which is out of date."""

import pytest
from federation_interruptions import copy_of_disk, restart
from federation_world import bodies, numbered, simulate, take_all

from raftq import InvalidArgument, QueueNotEmpty, QueueNotFound


async def assert_works(client, earlier):
    await client.send_many("q", numbered(120, 100), keys=numbered(20))
    assert sorted(map(int, bodies(await take_all(client)))) == [*range(earlier), *range(100, 120)]


@pytest.mark.parametrize(
    ("clusters", "moves"),
    [("a", ["ab"]), ("a", ["ab", "bc"]), ("a", ["ab", "ba"]), ("ac", ["ab"]), ("ab", ["ac", "ba"])],
)
def test_a_move_finds_the_parts_that_a_restored_home_cluster_has_forgotten(clusters, moves):
    async def scenario(world, client):
        await client.create_queue("q", clusters=list(clusters))
        await client.send_many("q", numbered(20), keys=numbered(20))
        disk = copy_of_disk(world, "h0")
        for source, to in moves:
            await client.move_queue("q", to, source=source)
        before = (await client._registry.fetch("q")).layout
        await restart(world, "h0", disk)
        async with world.client() as admin:
            source, to = moves[-1]
            assert await admin.move_queue("q", to, source=source if len(clusters) > 1 else None) == 0
            assert (await admin._registry.fetch("q")).layout == before
            await assert_works(admin, 20)

    simulate(scenario)


def test_a_part_is_not_given_up_while_the_cluster_that_has_it_is_unregistered():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(20))
        disk = copy_of_disk(world, "h0")
        await client.add_cluster("c", world.url("c"))
        await client.move_queue("q", "c", source="a")
        await restart(world, "h0", disk)
        async with world.client() as admin:
            with pytest.raises(InvalidArgument, match="add that cluster first"):
                await admin.move_queue("q", "b")
            await admin.add_cluster("c", world.url("c"))
            await admin.move_queue("q", "b")
            await assert_works(admin, 20)

    simulate(scenario, members="ab", outsiders="c")


@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_move_replaces_a_part_that_was_deleted(is_created_again):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        async with world.direct("a") as a, world.direct("b") as b:
            await a.send_many("q", numbered(5))
            await b.delete_queue("q")
            with pytest.raises(QueueNotFound):
                await client.move_queue("q", "c", source="b")
            if is_created_again:
                await b.create_queue("q")
        await client.move_queue("q", "b" if is_created_again else "a", source="b")
        assert (await client.get_queue("q")).clusters == (("a", "b") if is_created_again else ("a",))
        await assert_works(client, 5)

    simulate(scenario)


@pytest.mark.parametrize("clusters", [["b"], ["a", "b"]])
def test_a_queue_that_a_restored_home_cluster_has_forgotten_is_adopted_from_its_clusters(clusters):
    async def scenario(world, client):
        disk = copy_of_disk(world, "h0")
        await client.create_queue("q", clusters=clusters)
        await client.send_many("q", numbered(20), keys=numbered(20))
        await restart(world, "h0", disk)
        async with world.client() as admin:
            await admin.create_queue("q", clusters=clusters)
            await assert_works(admin, 20)

    simulate(scenario)


def test_a_queue_that_a_restored_home_cluster_has_forgotten_is_not_created_again():
    async def scenario(world, client):
        disk = copy_of_disk(world, "h0")
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(20), keys=numbered(20))
        await restart(world, "h0", disk)
        async with world.client() as admin:
            with pytest.raises(InvalidArgument, match="has messages on a, b"):
                await admin.create_queue("q")
            await admin.create_queue("q", clusters=["a", "b"])
            await assert_works(admin, 20)

    simulate(scenario)


def test_a_new_queue_leaves_a_members_own_queue_of_its_name_alone():
    async def scenario(world, client):
        await client.create_queue("neighbor", clusters=["a"])
        async with world.direct("b") as b:
            await b.create_queue("q")
            await b.send("q", b"own")
            await client.create_queue("q", colocate_with="neighbor")
            assert await client.receive("q") == []
            assert [each.body for each in await b.receive("q")] == [b"own"]

    simulate(scenario)


def test_a_part_that_cannot_be_followed_is_not_given_up_while_it_has_messages():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "c"])
        disk = copy_of_disk(world, "h0")
        for source, to in "ad", "db":
            await client.move_queue("q", to, source=source)
        # A cluster remembers only the last queues that have left.
        for node in world.nodes["a"], world.nodes["d"]:
            node.metadata.machine.departures.clear()
        await client.send_many("q", numbered(20), keys=numbered(20))
        await restart(world, "h0", disk)
        async with world.client() as admin, world.direct("b") as b:
            with pytest.raises(QueueNotEmpty, match="may have moved to b,"):
                await admin.move_queue("q", "c")
            rescued = await take_all(b)
            await admin.move_queue("q", "c")
            assert sorted(map(int, bodies(rescued + await take_all(admin)))) == list(range(20))

    simulate(scenario, members="abcd")
