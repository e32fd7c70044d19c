"""Goal: what a shard acknowledged after it was given up is found again when its cluster is added."""

import asyncio
from contextlib import asynccontextmanager, nullcontext

import pytest
from federation_world import bodies, numbered, simulate, simulated, take_all

import raftq
from raftq.base.wire import operations as ops
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.moves import move_ending

pytestmark = pytest.mark.simulation

ADMIN = {"user": "admin", "password": "admin-password"}


@asynccontextmanager
async def given_up(world, **login):
    """`b` is the only shard. Yields an administrator who cannot reach it; `c` reaches everyone."""
    world.fabric.partition(["b"], ["h0", "a", "admin"])
    world.fabric.partition(["site"], ["h0", "a"])
    async with world.client("admin", timeout=5, **login) as admin:
        await admin.remove_shard("b", force=True)
        await admin.remove_cluster("b", force=True)
        yield admin
    world.fabric.heal()


async def add_again(world, **login):
    found = []
    async with world.client("admin", **login) as admin:
        await admin.add_cluster("b", world.url("b"), adopted=found.append)
    return found[0]


async def fill(client, name, clusters, body=b"paid"):
    await client.create_queue(name, clusters=list(clusters))
    await client.send(name, body)


@simulated
async def test_old_and_new_queues_are_adopted_wherever_they_are(world, client):
    await client.add_shard("b")
    await fill(client, "old", "b")
    places = {"new": "b", "elsewhere": "c", "split": "bc"}
    async with world.client("site", at="b") as site, world.direct("b") as direct:
        async with given_up(world):
            await direct.create_queue("local")
            for name, clusters in places.items():
                await fill(site, name, clusters)
        places["old"] = "b"
        assert await add_again(world) == {"adopted": sorted(places), "conflicts": [], "incomplete": []}
        await client.add_shard("b")
        assert {each.name: "".join(each.clusters) for each in await site.list_queues()} == places
        for name in places:
            await site.send(name, b"again")
            assert sorted(bodies(await take_all(client, name))) == [b"again", b"paid"]
    assert (await add_again(world))["adopted"] == []


def test_a_name_that_both_sides_made_is_reported_and_both_are_kept(caplog):
    async def scenario(world, client):
        await client.add_shard("b")
        async with given_up(world) as admin, world.client("site", at="b") as site:
            await fill(site, "q", "b", b"theirs")
            await fill(admin, "q", "a", b"ours")
        conflicts = [{"name": "q", "clusters": ["a"], "kept_on": ["b"]}]
        assert await add_again(world) == {"adopted": [], "conflicts": conflicts, "incomplete": []}
        await client.add_shard("b")
        assert "'q' is federated on a, and a conflicting one is kept on b" in caplog.text
        assert (await client.status())["conflicts"] == conflicts
        with pytest.raises(raftq.QueueExists):
            await client.move_queue("q", "b")
        assert bodies(await take_all(client)) == [b"ours"]
        await client.delete_queue("q")
        assert (await add_again(world))["adopted"] == ["q"]
        assert bodies(await take_all(client)) == [b"theirs"]
        assert (await client.status())["conflicts"] == []

    simulate(scenario)


@simulated
async def test_a_part_of_a_split_queue_returns_unless_the_options_differ(world, client):
    await client.add_shard("b")
    for name in ("q", "changed"):
        await client.create_queue(name, clusters=["a", "b"])
    async with given_up(world) as admin, world.direct("b") as direct:
        await direct.send("q", b"late")
        await admin.subscribe("q", "audit")
        await admin.update_queue("changed", delivery_limit=3)
    found = await add_again(world)
    assert (found["adopted"], [row["name"] for row in found["conflicts"]]) == (["q"], ["changed"])
    assert (await client._registry.fetch("q")).layout.slots == ("a", "a")
    for subscription in ("default", "audit"):
        assert bodies(await take_all(client, subscription=subscription)) == [b"late"]


@simulated
async def test_a_deletion_by_the_shard_can_be_repeated(world, client):
    await client.add_shard("b")
    await fill(client, "q", "c")
    async with given_up(world), world.client("mover", at="b") as site:
        await site.delete_queue("q", force=True)
    await add_again(world)
    assert [each.state for each in await client.list_queues()] == ["unavailable"]
    await client.delete_queue("q")
    await fill(client, "q", "c", b"new")
    assert bodies(await take_all(client)) == [b"new"]


@simulated
async def test_queues_that_the_shard_moved_or_created_anew_are_adopted(world, client):
    await client.add_shard("b")
    places = {"anew": "c", "elsewhere": "b", "moved": "b", "split": "ab"}
    for name in places:
        await fill(client, name, "ac" if name == "split" else "c")
    async with given_up(world), world.client("mover", at="b") as site:
        for name in ("anew", "elsewhere"):
            await site.delete_queue(name, force=True)
            await fill(site, name, places[name])
        for name in ("moved", "split"):
            await site.move_queue(name, "b", source="c")
    assert await add_again(world) == {"adopted": list(places), "conflicts": [], "incomplete": []}
    assert {each.name: "".join(each.clusters) for each in await client.list_queues()} == places
    for name in places:
        await client.send(name, b"again")
        assert sorted(bodies(await take_all(client, name))) == [b"again", b"paid"]


@simulated
async def test_a_note_is_written_with_receive_or_manage(world, client):
    async with world.direct("a") as direct:
        await direct.create_queue("q")
        await direct.create_user(*ADMIN.values())
    note = ops.COMMIT_CURSOR(name="q", cursor="raftq-slot-1", partition=0, offset=0)
    for permission in ("receive", "manage", "send"):
        login = {"user": permission, "password": "user-password"}
        async with world.direct("a", **ADMIN) as direct:
            await direct.create_user(*login.values())
            await direct.grant(permission, [permission], "*")
        async with world.direct("a", **login) as direct:
            with pytest.raises(raftq.AccessDenied) if permission == "send" else nullcontext():
                await direct.call(note)


def test_the_queue_of_a_client_that_writes_no_notes_is_adopted(monkeypatch):
    async def scenario(world, client):
        await client.add_shard("b")
        async with given_up(world), world.client("site", at="b") as site:
            await fill(site, "q", "b")
        assert (await add_again(world))["adopted"] == ["q"]

    monkeypatch.setattr(Registry, "note", lambda *_, **__: asyncio.sleep(0))
    simulate(scenario)


@simulated
async def test_the_queue_of_a_user_who_may_not_receive_is_adopted(world, client):
    shop = {"user": "shop", "password": "shop-password"}
    for name in ("home", *"abc"):
        async with world.direct(name) as direct:
            await direct.create_user(*ADMIN.values())
        async with world.direct(name, **ADMIN) as direct:
            await direct.create_user(*shop.values())
            await direct.grant("shop", ["manage", "send"], "*")
    async with world.client(**ADMIN) as admin:
        await admin.add_shard("b")
    async with given_up(world, **ADMIN), world.client("site", at="b", **shop) as site:
        await fill(site, "q", "c")
    assert (await add_again(world, **ADMIN))["adopted"] == ["q"]


@simulated
async def test_an_unreachable_member_is_named_and_searched_later(world, client):
    await client.add_shard("b")
    async with given_up(world), world.client("site", at="b") as site:
        await fill(site, "q", "c")
    world.fabric.partition(["admin"], ["c"])
    began = asyncio.get_running_loop().time()
    [reason] = (await add_again(world))["incomplete"]
    assert asyncio.get_running_loop().time() - began < 10
    assert reason.startswith("cluster 'c'")
    await client.add_shard("b")
    assert bodies(await take_all(client)) == [b"paid"]


@simulated
async def test_a_queue_that_was_left_in_a_move_is_adopted(world, client):
    async def stop(*_, **__):
        raise InterruptedError

    await client.add_shard("b")
    async with given_up(world), world.client("site", at="b") as site:
        await fill(site, "q", "b")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(move_ending, "finish", stop)
            patch.setattr(move_ending, "give_up", stop)
            with pytest.raises(InterruptedError):
                await site.move_queue("q", "c")
    assert (await add_again(world))["adopted"] == ["q"]
    await client.send("q", b"again")
    assert bodies(await take_all(client)) == [b"paid", b"again"]


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_new_home_adopts_a_split_queue_with_each_key_in_its_part(is_closed):
    """A home cluster that was restored from a backup has an empty registry, like the cluster `d`."""
    keys = numbered(20)

    async def places(client):
        return [receipt.cluster for receipt in await client.send_many("q", keys, keys=keys)]

    async def scenario(world, client):
        await client.create_queue("q", clusters=list("abc" if is_closed else "ab"), ordering="key")
        await client.move_queue("q", "c", source="a")
        before = await places(client)
        async with world.client(at="d") as restored:
            for name in "bc":
                await restored.add_cluster(name, world.url(name))
            with pytest.raises(raftq.InvalidArgument, match="has messages on b, c"):
                await restored.create_queue("q", ordering="key")
            for _ in range(2):
                await restored.create_queue("q", clusters=["b", "c"], ordering="key")
            assert await places(restored) == before
            assert sorted(bodies(await take_all(restored))) == sorted(keys * 2)

    simulate(scenario, outsiders="d")


def test_a_new_home_that_lacks_a_member_does_not_take_one_part_for_the_whole_queue():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.create_queue("whole", clusters=["a"])
        async with world.direct("b") as b:
            await b.send("q", b"m")
        async with world.client(at="d") as restored:
            await restored.add_cluster("a", world.url("a"))
            await restored.create_queue("whole")
            with pytest.raises(raftq.InvalidArgument, match="on a, a queue of that name is a part of a split queue"):
                await restored.create_queue("q")
            await restored.add_cluster("b", world.url("b"))
            await restored.create_queue("q", clusters=["a", "b"])
            assert bodies(await take_all(restored)) == [b"m"]

    simulate(scenario, members="ab", outsiders="d")
