"""Goal: one poll keeps all of a client's cached layouts as fresh as a poll for each would."""

import asyncio
import random
from collections import Counter
from contextlib import suppress

import pytest
from federation_world import simulate, simulated, until

import raftq
from raftq.base.placement.federation_layout import Layout
from raftq.base.wire import operations as ops
from raftq.federation.clusters.registry_cache import REFRESH_SECONDS, STALE_SECONDS

ADMIN, SHOP = ({"user": name, "password": f"{name}-password"} for name in ("admin", "shop"))
NAMES = [f"q{number}" for number in range(20)]


def layout(part, cluster="a"):
    return Layout({cluster: part}, (cluster,))


async def put(client, name, new):
    revision = 0
    with suppress(raftq.QueueNotFound):
        revision = (await client._registry.fetch(name)).revision
    await client._registry.write(name, revision, new)


async def seen(client, name):
    with suppress(raftq.QueueNotFound):
        return (await client._registry.lookup(name)).layout


async def use(client, names, seconds):
    for _ in range(round(seconds * 10)):
        await asyncio.gather(*(seen(client, name) for name in names))
        await asyncio.sleep(0.1)


def count_requests(client):
    """From now on, by the field that selects what to read."""
    counts, call = Counter(), client._registry.home.call

    async def counting(request):
        counts.update(request.keys() & {"name", "after", "since"})
        return await call(request)

    client._registry.home.call = counting
    return counts


async def register(client, names=NAMES):
    for name in names:
        await put(client, name, layout(1))


@simulated
async def test_one_request_covers_all_queues_and_an_idle_client_sends_none(world, client):
    await register(client)
    async with world.client() as reader:
        counts = count_requests(reader)
        await use(reader, NAMES, 2)
        await put(client, "q3", layout(2, "b"))
        await use(reader, NAMES, 3)
        assert await seen(reader, "q3") == layout(2, "b")
        assert counts.keys() == {"since"}
        assert 7 <= counts["since"] <= 5 / REFRESH_SECONDS
        await asyncio.sleep(0.1)
        counts.clear()
        await asyncio.sleep(5)
        assert not counts


@simulated
async def test_deletions_new_urls_and_recreated_queues_arrive(world, client):
    await register(client, NAMES[:3])
    async with world.client() as reader:
        await put(client, "q0", None)
        await put(client, "q1", None)
        await put(client, "q1", layout(7))
        await put(client, "unused", layout(1))
        await client.add_cluster("a", "raftq://a:7400,a:7400")
        await asyncio.sleep(STALE_SECONDS + 0.1)
        counts = count_requests(reader)
        assert [await seen(reader, name) for name in ("q2", "q1")] == [layout(1), layout(7)]
        assert counts == {"since": 1}
        assert reader._registry.clusters == client._registry.clusters
        assert reader._registry._queues.keys() == {"q1", "q2"}
        assert await seen(reader, "q0") is None


@simulated
async def test_a_changed_url_arrives_without_a_changed_queue(world, client):
    await register(client, ["q"])
    async with world.client() as reader, world.direct("home") as home:
        known = reader._registry.clusters["a"]
        url = "raftq://elsewhere:7400"
        await home.call(ops.PUT_FEDERATION_CLUSTER(name="a", id=known.id, url=url, draining=False))
        await use(reader, ["q"], 1)
        assert reader._registry.clusters["a"].url == url


@pytest.mark.parametrize(
    "limit",
    [
        "raftq.broker.metadata.name_indexes.RECENT_CHANGES",
        "raftq.broker.server.admin.federation_operations._PAGE_PARTS",
    ],
)
def test_after_too_many_changes_a_client_reads_only_the_queues_that_it_uses(limit, monkeypatch):
    monkeypatch.setattr(limit, 8)

    async def scenario(world, client):
        await register(client, NAMES[:3])
        async with world.client() as reader:
            await put(client, "q0", layout(2))
            await put(client, "q1", None)
            await register(client, NAMES[3:])
            await asyncio.sleep(STALE_SECONDS + 0.1)
            counts = count_requests(reader)
            assert [await seen(reader, name) for name in ("q0", "q1")] == [layout(2), None]
            assert counts["since"] == 1
            counts.clear()
            await use(reader, ["q0"], 2)
            assert counts.keys() == {"since"}
            listed = await reader._registry.list_queues()
            assert [each.name for each in listed] == sorted({*NAMES} - {"q1"})

    simulate(scenario)


def test_a_new_leader_continues_the_changes_and_the_cache_outlasts_the_home_cluster():
    async def scenario(world, client):
        await register(client, NAMES[:3])
        async with world.client() as reader:
            counts = count_requests(reader)
            for part, host in enumerate(world.hosts["home"], 2):
                world.power_loss(host)
                await put(client, "q0", layout(part))
                await use(reader, NAMES[:3], 3)
                assert await seen(reader, "q0") == layout(part)
                world.start(host)
                await asyncio.sleep(2)
            assert counts.keys() == {"since"}

            for host in world.hosts["home"]:
                world.power_loss(host)
            await asyncio.sleep(2)
            begun = reader._registry.now()
            await use(reader, NAMES[:3], 40)
            assert reader._registry.now() - begun < 40 + 2 * REFRESH_SECONDS
            assert await seen(reader, "q1") == layout(1)
            for host in world.hosts["home"]:
                world.start(host)
            await put(client, "q1", None)
            await use(reader, NAMES[:3], 4)
            assert await seen(reader, "q1") is None

    simulate(scenario, homes=3)


@simulated
async def test_changes_from_before_a_snapshot_are_not_lost(world, client):
    await register(client, NAMES[:2])
    async with world.client() as reader:
        await put(client, "q0", layout(2))
        await put(client, "q1", None)
        machine = world.nodes["h0"].metadata.machine
        machine.restore(iter(list(machine.snapshot())))
        await asyncio.sleep(STALE_SECONDS + 0.1)
        assert [await seen(reader, name) for name in NAMES[:2]] == [layout(2), None]


@simulated
async def test_a_user_gets_only_their_changes_and_catches_up_after_a_grant(world, client):
    await register(client, ["q0", "r0", "secret", "gone"])
    async with world.direct("home") as home:
        await home.create_user(*ADMIN.values())
    async with world.direct("home", **ADMIN) as home, world.client(**ADMIN) as admin:
        await home.create_user(*SHOP.values())
        for pattern in ("q*", "r*"):
            await home.grant("shop", ["send"], queues=pattern)
        async with world.direct("home", **SHOP) as direct, world.client(**SHOP) as shop:
            before = (await direct.call(ops.FEDERATION()))["revision"]
            for name, new in {"q0": layout(2), "secret": layout(2), "gone": None}.items():
                await put(admin, name, new)
            reply = await direct.call(ops.FEDERATION(since=before))
            assert ([row[0] for row in reply["queues"]], reply["deleted"]) == (["q0"], [])

            await home.revoke("shop", ["send"], queues="r*")
            await put(admin, "r0", layout(3))
            await use(shop, ["q0", "r0"], 2)
            assert await seen(shop, "r0") == layout(1)
            await home.grant("shop", ["send"], queues="r*")
            await use(shop, ["q0", "r0"], 2)
            assert await seen(shop, "r0") == layout(3)


@simulated
async def test_bad_requests_for_changes(world, client):
    async with world.direct("home") as home:
        for fields in ({"since": 1, "name": "q"}, {"since": 0, "after": 0}, {"since": "1"}):
            with pytest.raises(raftq.InvalidArgument, match="since"):
                await home.call(ops.FEDERATION(**fields))
        assert "deleted" not in await home.call(ops.FEDERATION(since=1 << 63))


@simulated
async def test_a_response_that_a_poll_overtakes_is_corrected(world, client):
    async with world.client() as reader:
        await register(client, NAMES[:2])
        await seen(reader, "q0")
        call, held, release = reader._registry.home.call, [], asyncio.Event()

        async def holding(request):
            reply = await call(request)
            if request.get("name") == "q1":
                held.append(reply)
                await release.wait()
            return reply

        reader._registry.home.call = holding
        late = asyncio.create_task(seen(reader, "q1"))
        await until(lambda: held)
        await put(client, "q1", layout(2))
        await use(reader, ["q0"], 2)
        release.set()
        assert await late == layout(1)
        await use(reader, ["q1"], 1)
        assert await seen(reader, "q1") == layout(2)


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(4))
def test_caches_converge_whatever_the_order_of_responses(seed, monkeypatch):
    monkeypatch.setattr("raftq.broker.metadata.name_indexes.RECENT_CHANGES", 12)
    rng, names = random.Random(seed), NAMES[:5]

    async def act(client):
        for _ in range(6):
            name, new = rng.choice(names), rng.choice([None, layout(rng.randrange(1_000))])
            with suppress(raftq.Busy):
                await (put(client, name, new) if rng.random() < 0.4 else seen(client, name))
            if rng.random() < 0.1:
                client._registry.suspect_move(name)
            await asyncio.sleep(rng.random() / 2)

    async def scenario(world, client):
        async with world.client() as reader:
            call = reader._registry.home.call

            async def delayed(request):
                reply = await call(request)
                await asyncio.sleep(rng.choice([0, 0, 0.3, 0.9]))
                return reply

            reader._registry.home.call = delayed
            for _ in range(8):
                await asyncio.gather(*map(act, [client, reader, reader, reader]))
                await use(reader, names, 3)
                stored = {each.name: each.layout for each in await client._registry.list_queues()}
                assert [await seen(reader, name) for name in names] == list(map(stored.get, names))

    simulate(scenario, seed=seed, members="a")
