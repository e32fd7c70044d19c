"""The registry, routing and failover, in the simulator."""

import asyncio
from collections import Counter
from functools import partial
from itertools import pairwise, product

import pytest
from federation_world import bodies, numbered, simulate, simulated, take_all, under_load, until
from support.default_retries import RETRY_OPTIONS

import raftq
from raftq.base.wire import operations as ops
from raftq.broker.metadata import MetadataMachine


@simulated
async def test_a_split_is_even_and_keys_stay_with_their_cluster(world, client):
    await client.create_queue("q", clusters=["a", "b"], partitions=2)
    receipts = [*await client.send_many("q", numbered(91))]
    receipts += [await client.send("q", body) for body in numbered(100, 91)]
    assert Counter(each.cluster for each in receipts) == {"a": 50, "b": 50}
    keyed = await client.send_many("q", numbered(2100, 100), keys=numbered(1000) * 2)
    assert [each.cluster for each in keyed[:1000]] == [each.cluster for each in keyed[1000:]]
    assert 900 <= sum(each.cluster == "a" for each in keyed) <= 1100
    assert len({(each.cluster, each.partition) for each in keyed}) == 4
    assert (await client.describe_queue("q")).ready == 2100
    found = {(m.cluster, m.partition, m.offset): m.body for m in await take_all(client)}
    assert [found[r.cluster, r.partition, r.offset] for r in (*receipts, *keyed)] == numbered(2100)
    await client.delete_queue("q")
    assert await client.list_queues() == []
    with pytest.raises(raftq.QueueNotFound, match="federation create"):
        await client.send("q", b"x")


@simulated
async def test_a_queue_goes_to_the_least_utilized_cluster(world, client):
    await client.create_queue("busy", clusters=["a"], partitions=8)
    assert [(await client.create_queue(name)).clusters for name in "xyx"] == [("b",), ("c",), ("b",)]
    world.power_loss("b")
    assert (await client.create_queue("z")).clusters == ("c",)
    states = [each["state"] for each in (await client.status())["clusters"]]
    assert states == ["healthy", "unreachable", "healthy"]
    assert [each.state for each in await client.list_queues()].count("unavailable") == 1


@simulated
async def test_the_loser_of_concurrent_creations_leaves_nothing_behind(world, client):
    calls = [client.create_queue("q", clusters=[name]) for name in "ab"]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert sum(isinstance(each, raftq.QueueExists) for each in results) == 1
    assert sum(each["queues"] for each in (await client.status())["clusters"]) == 1


@pytest.mark.parametrize("shards", ["", "ab"])
def test_exist_ok_accepts_a_queue_of_its_kind_and_keeps_its_parts_equal(shards, caplog):
    async def scenario(world, client):
        for name in shards:
            await client.add_shard(name)
        declare = partial(client.create_queue, exist_ok=True)
        made = await asyncio.gather(*(declare("q", clusters=["a", "b"], partitions=count) for count in (1, 2, 3)))
        assert made[0] == made[1] == made[2]
        a, b = map(client._registry.member, "ab")
        assert (await a.get_queue("q")).config == (await b.get_queue("q")).config

        await b.create_queue("adopted", ordering="key")
        with pytest.raises(raftq.QueueExists, match="is no log"):
            await declare("adopted", clusters=["a", "b"], retain="log")
        await declare("adopted", clusters=["a", "b"])
        with pytest.raises(raftq.QueueExists, match="ordering"):
            await declare("adopted", ordering="arrival")
        assert (await a.get_queue("adopted")).options == RETRY_OPTIONS | {"ordering": "key"}

        await client.update_queue("q", visibility_timeout=60)
        world.power_loss("c" if shards else "a")
        found = await declare("q", clusters=["c"], visibility_timeout=5)
        assert (found.clusters, found.options["visibility_timeout"]) == (("a", "b"), 60)

    simulate(scenario)
    assert "its clusters are a, b" in caplog.text
    assert "visibility_timeout is 60.0, not 5" in caplog.text


@simulated
async def test_mistakes_get_clear_errors(world, operator):
    async with world.client(timeout=3) as client:
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(4))
        for call, kind, text in [
            (lambda: client.create_queue("x", clusters=["z"]), raftq.InvalidArgument, "unknown.*'z'"),
            (lambda: client.create_queue("x", clusters="ab"), raftq.InvalidArgument, "list"),
            (lambda: client.create_queue("q", clusters=["c"]), raftq.QueueExists, "a, b"),
            (lambda: client.move_queue("q", "z"), raftq.InvalidArgument, "unknown"),
            (lambda: client.remove_cluster("a"), raftq.QueueNotEmpty, "drain a"),
            (lambda: client.delete_queue("q"), raftq.QueueNotEmpty, "cluster 'a'"),
            (lambda: client.add_cluster("a", world.url("home")), raftq.ClusterMismatch, "id"),
            (lambda: client.add_cluster("d", world.url("a")), raftq.InvalidArgument, "as 'a'"),
            (lambda: client.add_cluster("d", "raftq://a:1"), raftq.ConnectionFailed, "'d'"),
            (lambda: client.send_many("q", [b"1", b"2"], keys=[b"k"]), raftq.InvalidArgument, "keys"),
            (lambda: client.send("q", "text"), raftq.InvalidArgument, "bytes"),
        ]:
            with pytest.raises(kind, match=text):
                await call()
        world.power_loss("b")
        with pytest.raises(raftq.ConnectionFailed, match=r"'b'.*--force"):
            await client.remove_cluster("b")
        await client.remove_cluster("b", force=True)
        assert {r.cluster for r in await client.send_many("q", numbered(9), keys=numbered(9))} == {"a"}


@simulated
async def test_another_cluster_at_a_registered_url_gets_nothing(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    async with world.direct("home") as home, world.direct("b") as b:
        await home.create_queue("q")
        fields = {"name": "b", "id": await b.cluster_id(), "draining": False}
        await home.call(ops.PUT_FEDERATION_CLUSTER(url=world.url("home"), **fields))
        assert (await client.status())["clusters"][1]["state"] == "mismatch"
        assert {each.cluster for each in await client.send_many("q", numbered(4))} == {"a"}
        with pytest.raises(raftq.InvalidArgument):
            await home.call(ops.PUT_FEDERATION_CLUSTER(url="raftq://user:secret@b", **fields))


@pytest.mark.parametrize("keyed", [False, True])
def test_sends_resume_within_three_seconds_of_a_loss(keyed):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], prefer="availability" if keyed else "order")
        async with under_load(client, client, keyed=keyed) as load:
            world.power_loss("b")
            await load.more()
            last = load.sent[-1]
            await until(lambda: last in bodies(load.received))
            world.start("b")
            await until(lambda: "b" in [each.cluster for each in load.received[-8:]])
        assert max(later - earlier for earlier, later in pairwise(load.times)) < 3
        assert load.duplicates <= 16

    simulate(scenario)


@simulated
async def test_keys_wait_for_their_cluster(world, client):
    await client.create_queue("q", clusters=["a", "b"], ordering="key")
    keys = numbered(8)
    homes = [each.cluster for each in await client.send_many("q", keys, keys=keys)]
    world.power_loss("b")
    waiting = asyncio.create_task(client.send_many("q", numbered(16, 8), keys=keys))
    async with world.client(timeout=4) as other:
        with pytest.raises(raftq.ConnectionFailed, match="'b'") as caught:
            await other.send_many("q", numbered(24, 16), keys=keys)
    assert caught.value.failed == tuple(at for at, name in enumerate(homes) if name == "b")
    assert caught.value.outcome == "not_applied"
    assert len(await take_all(client)) == 3 * homes.count("a")
    world.start("b")
    assert [each.cluster for each in await waiting] == homes
    await asyncio.sleep(3)
    assert len(await take_all(client)) == 2 * homes.count("b")


@simulated
async def test_clients_go_on_without_the_home_cluster(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    async with world.client(timeout=2) as other:
        world.power_loss("h0")
        async with under_load(other, other, keyed=True) as load:
            await asyncio.sleep(6)
    assert load.duplicates == 0


def test_no_message_is_lost_if_a_member_that_is_the_home_cluster_crashes_and_is_then_left():
    async def scenario(world, _client):
        async with world.client(at="a") as operator, world.client("other", at="a") as client:
            for name in "ab":
                await operator.add_cluster(name, world.url(name))
            await operator.create_queue("q", clusters=["a", "b"], visibility_timeout=5)
            async with under_load(client, client, keyed=False) as load:
                world.power_loss("a")
                await load.more()
                world.start("a")
                await load.more()
                await operator.move_queue("q", "b")
            assert (await operator.describe_queue("q")).clusters == ("b",)

    simulate(scenario, members="", outsiders="ab")


@simulated
async def test_a_consumer_survives_settling_on_a_lost_cluster(world, client):
    await client.create_queue("q", clusters=["a"], visibility_timeout=2)
    await client.send("q", b"x")
    async with world.client(timeout=5) as other, other.consumer("q") as consumer:
        message = await anext(consumer)
        world.power_loss("a")
        await message.nack()
        with pytest.raises(raftq.ConnectionFailed, match="no part"):
            await anext(consumer)
    world.start("a")
    assert bodies(await client.receive("q", wait=20)) == [b"x"]


@simulated
async def test_a_producer_keeps_order_and_dead_letters_arrive(world, client):
    await client.create_queue("dead", clusters=["c"])
    await client.create_queue("q", clusters=["a", "b"], dead_letter_queue="dead", dedup_window=60)
    async with client.producer("q") as producer:
        pending = [await producer.submit(n, key=b"k", dedup_id=n) for n in numbered(5) * 2]
    assert [each.result().offset for each in pending] == [0, 1, 2, 3, 4] * 2
    await client.nack(await client.receive("q", max_messages=9), reject=True)
    await asyncio.sleep(2)
    assert bodies(await take_all(client, "dead")) == numbered(5)


@simulated
async def test_dead_letters_are_listed_and_redriven_by_cluster(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    receipts = await client.send_many("q", numbered(6))
    await client.nack(await client.receive("q", max_messages=6), reject=True)
    letters = await client.dead_letters("q", partition=0)
    assert [(each.cluster, each.offset) for each in letters] == list(product("ab", range(3)))
    assert await client.dead_letters("q", cluster="b", partition=0, after_offset=0) == letters[4:]
    for call, text in [
        (client.dead_letters("q", partition=0, after_offset=0), "after_offset needs cluster="),
        (client.redrive("q", offsets=[receipts[0], (0, 1)]), "offsets needs cluster="),
        (client.redrive("q", cluster="c"), "no part on cluster 'c'"),
    ]:
        with pytest.raises(raftq.InvalidArgument, match=text):
            await call
    assert (await client.redrive("q", offsets=receipts[:1])).count == 1
    assert (await client.redrive("q", offsets=[(0, 2)], cluster="b")).count == 1
    assert sorted(bodies(await take_all(client))) == [b"0", letters[5].body]


@pytest.mark.parametrize("delay_us", [0, 300, 1_000, 3_000, 10_000])
def test_a_producer_whose_tasks_are_cancelled_stores_each_message_once(delay_us):
    """`asyncio.run` cancels all tasks before it lets an unclosed client flush."""

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        async with client.producer("q") as producer:
            await producer.send(b"0")
            pending = [await producer.submit(body) for body in numbered(9, 1)]
            sending = producer._task
            await asyncio.sleep(delay_us / 1e6)
            sending.cancel()
        assert all(each.result().cluster for each in pending)
        assert sorted(bodies(await take_all(client))) == numbered(9)

    simulate(scenario, members="ab")


@simulated
async def test_a_changed_url_is_used_at_once_and_the_old_one_no_more(world, client):
    await client.add_cluster("a", "raftq://old:7400,a:7400")
    await client.create_queue("q", clusters=["a"])
    await client.send("q", b"x")
    [message] = await client.receive("q")
    await client.add_cluster("a", world.url("a"))
    await message.ack()  # The session is kept.
    network, dialled = world.outside["app"][1].network, set()
    connect = network.connect
    network.connect = lambda host, *rest, **more: dialled.add(host) or connect(host, *rest, **more)
    world.power_loss("a")
    await asyncio.sleep(20)
    assert dialled == {"a"}


@simulated
async def test_a_name_that_passes_to_another_cluster_ends_the_old_connection(world, client):
    await client.create_queue("q", clusters=["a"])
    await client.send("q", b"x")
    await client.remove_cluster("a", force=True)
    await client.add_cluster("a", world.url("home"))
    await client.create_queue("q", clusters=["a"])
    await asyncio.sleep(1)
    assert not world.nodes["a"].listener.connections
    assert await client.receive("q") == []


def test_the_registry_survives_power_loss_and_snapshots():
    async def scenario(world, client):
        for host in world.hosts["home"]:
            world.power_loss(host)
            await client.create_queue(host, clusters=["b", "a"])
            world.start(host)
            await asyncio.sleep(2)
        assert [each.name for each in await client.list_queues()] == world.hosts["home"]
        for node in map(world.nodes.get, world.hosts["home"]):
            restored = MetadataMachine(node.identity.cluster, node.identity.first_members())
            restored.restore(node.metadata.machine.snapshot())
            assert restored.digest() == world.nodes["h0"].metadata.machine.digest()
            assert restored.federation == node.metadata.machine.federation
        async with world.direct("home") as home:
            assert await home.call(ops.PUT_FEDERATION_QUEUE(name="h0", revision=1)) == {"revision": None}
            with pytest.raises(raftq.QueueNotEmpty):
                await home.call(ops.REMOVE_FEDERATION_CLUSTER(name="a"))

    simulate(scenario, homes=3)


@simulated
async def test_permissions_apply_and_no_credential_is_stored(world, operator):
    for name in ("home", "a"):
        async with world.direct(name) as direct:
            await direct.create_user("admin", f"{name}-password")
    login = {"user": "admin", "password": "home-password"}
    async with world.client(**login) as admin, world.direct("home", **login) as home:
        await admin.add_cluster("a", "raftq://admin:a-password@a:7400")
        await admin.create_queue("secret", clusters=["a"])
        await admin.create_queue("q", clusters=["b"])
        await home.create_user("shop", "shop-password")
        await home.grant("shop", ["send"], queues="q")
    assert b"a-password" not in b"".join(world.nodes["h0"].metadata.machine.snapshot())
    async with world.client(act_as="shop", **login) as shop:
        status = await shop.status()
        assert [each["name"] for each in status["queues"]] == ["q"]
        assert status["clusters"][0]["state"] == "denied"
        with pytest.raises(raftq.AccessDenied):
            await shop.remove_cluster("c")
        with pytest.raises(raftq.AccessDenied, match="no users"):
            await shop.receive("q")
    own = {"a": {"user": "admin", "password": "a-password"}}
    async with world.client(cluster_options=own, **login) as admin:
        assert (await admin.send("secret", b"x")).cluster == "a"
