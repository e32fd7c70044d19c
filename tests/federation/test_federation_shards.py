"""Goal: a sharded registry behaves like one table, whatever crashes, and a lost cluster affects only its share."""

import asyncio
import random
from collections import Counter
from contextlib import suppress

import msgspec
import pytest
from federation_world import bodies, numbered, simulate, simulated, take_all, under_load, until

import raftq
from raftq.base.placement.federation_layout import Layout, QueueRecord
from raftq.base.wire import operations as ops
from raftq.broker.metadata import commands, encode
from raftq.broker.server.registry_shards import ShardFence, ShardLinks
from raftq.federation.moves import move_ending

pytestmark = pytest.mark.simulation

NAMES = [f"q{number}" for number in range(30)]
ADMIN = {"user": "admin", "password": "admin-password"}


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr("raftq.base.placement.federation_layout.PAGE_PARTS", 8)
    monkeypatch.setattr("raftq.broker.server.admin.federation_operations._PAGE_PARTS", 10)


def layout(part, cluster="a"):
    return Layout({cluster: part}, (cluster,))


async def register(client):
    """Records without queues."""
    return {name: QueueRecord(name, await client._registry.write(name, 0, layout(1)), layout(1)) for name in NAMES}


async def add_shards(client, names):
    for name in names:
        await client.add_shard(name)


async def listed(client):
    return {queue.name: queue for queue in await client._registry.list_queues()}


def stored(world, host):
    return world.nodes[host].metadata.machine.federation[1]


def owned_by(client, shard, names=NAMES):
    registry = client._registry
    return [name for name in names if registry.shards.owner(name) == registry.cluster(shard).id]


async def restart(world, host, seconds=0.3):
    world.power_loss(host)
    await asyncio.sleep(seconds)
    world.start(host)


@simulated
async def test_a_change_moves_only_its_share_and_keeps_the_revisions(world, client):
    records = await register(client)
    assert (await client.status())["shards"] == []
    await add_shards(client, "ab")
    before, reports = {host: set(stored(world, host)) for host in "ab"}, []
    shards = await client.add_shard("c", progress=lambda *report: reports.append(report))
    assert reports
    assert all(set(stored(world, host)) < before[host] for host in "ab")
    assert [(row["name"], row["state"]) for row in shards] == [(each, "active") for each in "abc"]
    assert [row["records"] for row in shards] == [len(owned_by(client, each)) for each in "abc"]
    assert sum(row["share"] for row in shards) == pytest.approx(1, abs=0.001)
    assert (await listed(client), stored(world, "h0")) == (records, {})

    async with world.client(at="b") as other:
        for name in NAMES:
            assert await other._registry.fetch(name) == records[name]
        served = [row["lookups"] for row in (await other.status())["shards"]]
        assert served == [len(owned_by(client, each)) for each in "abc"]
        await other.remove_shard("c")
        assert {host: set(stored(world, host)) for host in "ab"} == before
        await other.remove_shard("b")
        assert await other.remove_shard("a") == []
        assert await listed(other) == stored(world, "h0") == records
    await client.add_shard("c")
    assert stored(world, "c") == records


@simulated
async def test_any_cluster_serves_a_client_that_knows_no_shards(world, client):
    await add_shards(client, "abc")
    await client.remove_shard("c")
    records = await register(client)
    assert len({each.revision for each in records.values()}) < len(records)
    await client.add_shard("c")
    await client.remove_shard("a")
    for cluster in ("home", "a", "b"):
        async with world.direct(cluster) as direct:
            names, after = [], 0
            while after is not None:
                reply = await direct.call(ops.FEDERATION(after=after))
                names, after = names + [row[0] for row in reply["queues"]], reply["next"]
            assert sorted(names) == sorted(NAMES)
            for name in NAMES[:8]:
                [(_, revision, _)] = (await direct.call(ops.FEDERATION(name=name)))["queues"]
                new = msgspec.to_builtins(layout(revision + 1))
                put = ops.PUT_FEDERATION_QUEUE(name=name, revision=revision, layout=new)
                assert (await direct.call(put))["revision"] > revision
                assert (await direct.call(put | {"layout": None}))["revision"] is None
            assert (await direct.call(ops.FEDERATION(name="none")))["queues"] == []


@simulated
async def test_losing_a_cluster_affects_only_its_records(world, client):
    records = await register(client)
    await add_shards(client, "ab")
    world.power_loss("h0")
    async with world.client(at="a", timeout=5) as other:
        for each, name in ((client, "new1"), (other, "new2")):
            await each.create_queue(name, clusters=["c"])
            await each.send(name, b"x")
        assert (await listed(other)).items() > records.items()
        with pytest.raises(raftq.ConnectionFailed):
            await other.add_shard("c")
    await restart(world, "h0")
    world.power_loss("b")
    async with world.client(timeout=8) as other:
        for name in owned_by(client, "a"):
            assert await other._registry.fetch(name) == records[name]
        for call in (
            lambda: other.get_queue(owned_by(client, "b")[0]),
            other.list_queues,
            lambda: other.drain_cluster("c"),
            lambda: other.remove_cluster("c", force=True),
        ):
            with pytest.raises(raftq.Busy, match="cluster 'b' holds a part of the registry"):
                await call()
        status = await other.status()
        assert [row["state"] for row in status["shards"]] == ["active", "unreachable"]
        assert "cannot be listed" in status["error"]
        with pytest.raises(raftq.ConnectionFailed, match="--force"):
            await other.remove_shard("b")


@simulated
async def test_a_client_polls_each_shard_once_and_follows_a_change_of_the_ring(world, client):
    await register(client)
    await add_shards(client, "ab")

    async def use(reader, seconds):
        for _ in range(seconds * 5):
            found = [await reader._registry.lookup(name) for name in NAMES]
            await asyncio.sleep(0.2)
        return found

    async with world.client() as reader:
        await use(reader, 2)
        for part, change in enumerate([None, client.add_shard("c"), client.remove_shard("b")], 2):
            if change:
                await change
            if part == 4:
                world.power_loss("b")
            await use(reader, 8 if part == 4 else 2)
            before = [node.registry.lookups for node in world.nodes.values()]
            for name in NAMES[:4]:
                queue = stored(world, "a").get(name) or stored(world, "c").get(name)
                queue = queue or stored(world, "b")[name]
                await client._registry.write(name, queue.revision, layout(part))
            assert [each.layout for each in await use(reader, 2)][:4] == [layout(part)] * 4
            assert [node.registry.lookups for node in world.nodes.values()] == before


@simulated
async def test_removing_a_cluster_is_fenced_on_every_shard(world, client):
    await add_shards(client, "ab")
    with pytest.raises(raftq.InvalidArgument, match="shard remove b"):
        await client.remove_cluster("b")
    await client.create_queue("q", clusters=["c"])
    async with world.direct("home") as home:
        with pytest.raises(raftq.QueueNotEmpty):
            await home.call(ops.REMOVE_FEDERATION_CLUSTER(name="c"))
    async with world.client(at="b") as other:
        await other.remove_cluster("c")
        with pytest.raises(raftq.InvalidArgument, match="unknown cluster"):
            await other._registry.write("late", 0, layout(1, "c"))
        await other.add_cluster("c", world.url("c"))
        for name in NAMES[:6]:
            await other.create_queue(name, clusters=["c"])


@simulated
async def test_a_split_queue_moves_under_load_while_its_record_does(world, client):
    await client.create_queue("q", clusters=["a", "b"])

    async def change_shards():
        await add_shards(client, "abc")
        for name in "abc":
            await client.remove_shard(name)

    async with (
        world.client() as producer,
        world.client() as consumer,
        under_load(producer, consumer, keyed=True) as load,
    ):
        changing, source, target = asyncio.create_task(change_shards()), "a", "c"
        while not changing.done():
            assert (await client.move_queue("q", target, source=source)).is_exact
            source, target = target, source
        await changing
    assert load.duplicates == 0
    load.assert_key_order()


class Model:
    """Writers that each own some names, and so know what every read must return."""

    def __init__(self, records, seed):
        self.records, self.rng = records, random.Random(seed)
        self.highest = Counter({name: each.revision for name, each in records.items()})
        self.stable, self.done, self.is_running = NAMES[:10], Counter(), True

    async def write(self, client, names):
        registry = client._registry
        while self.is_running:
            name = self.rng.choice(names)
            known, found = self.records.get(name), None
            with suppress(raftq.QueueNotFound):
                found = await registry.fetch(name)
            assert found == known
            new = self.rng.choice([None, *[layout(self.rng.getrandbits(30))] * 3])
            revision = await registry.write(name, known.revision if known else 0, new)
            self.records.pop(name, None)
            if new:
                assert revision > self.highest[name]
                self.highest[name] = revision
                self.records[name] = QueueRecord(name, revision, new)
            self.done["write"] += 1
            await asyncio.sleep(self.rng.random() / 5)

    async def read(self, client):
        while self.is_running:
            found = await listed(client)
            assert all(found[name] == self.records[name] for name in self.stable)
            self.done["list"] += 1
            await asyncio.sleep(self.rng.random() / 2)


async def with_load(world, client, seed, work):
    model = Model(await register(client), seed)
    async with (
        world.client("one", timeout=60) as one,
        world.client("two", timeout=60) as two,
        asyncio.TaskGroup() as tasks,
    ):
        running = [
            tasks.create_task(each)
            for each in (model.write(one, NAMES[10:20]), model.write(two, NAMES[20:]), model.read(two))
        ]
        await work(model.rng)
        model.is_running = False
        await asyncio.wait(running)
    assert min(model.done["write"], model.done["list"]) > 0
    assert await listed(client) == model.records
    assert sum(len(stored(world, host)) for host in ("h0", *"abc")) == len(model.records)


def test_changes_resume_after_a_crash_at_every_step(monkeypatch):
    """The first time that a kind of step is applied in a change, one of its two clusters loses power."""
    propose, crashed = ShardLinks.propose, set()

    async def scenario(world, client):
        async def crashing(links, cluster, command):
            await propose(links, cluster, command)
            if (key := (links.role().map.ring_epoch, type(command))) not in crashed:
                crashed.add(key)
                hosts = {f"{node.host.identity.cluster:032x}": h for h, node in world.nodes.items()}
                await victims.put(hosts[cluster if key[0] % 2 else links.own])
                await asyncio.sleep(0.01)

        async def crash():
            while True:
                await restart(world, await victims.get())

        async def work(_):
            await add_shards(client, "abc")
            for name in "bac":
                await client.remove_shard(name)

        victims = asyncio.Queue()
        monkeypatch.setattr(ShardLinks, "propose", crashing)
        crasher = asyncio.create_task(crash())
        await with_load(world, client, 1, work)
        crasher.cancel()

    simulate(scenario)
    assert len({(ring, kind) for ring, kind in crashed if ring}) == 6 * 8


def test_no_write_is_lost_between_the_copy_of_records_and_their_release(monkeypatch):
    propose = ShardLinks.propose

    async def releasing_late(links, cluster, command):
        if isinstance(command, commands.ReleaseRecords):
            await asyncio.sleep(2)
        await propose(links, cluster, command)

    async def scenario(world, client):
        monkeypatch.setattr(ShardLinks, "propose", releasing_late)
        await with_load(world, client, 1, lambda _: add_shards(client, "ab"))

    simulate(scenario)


def random_run(seed):
    async def scenario(world, client):
        async def work(rng):
            async def crash():
                for _ in range(6):
                    await asyncio.sleep(rng.random() * 1.5)
                    await restart(world, rng.choice(list(world.nodes)), rng.random() * 3)

            crashing, shards = asyncio.create_task(crash()), set()
            while not crashing.done():
                name = rng.choice("abc")
                change = client.remove_shard if name in shards else client.add_shard
                with suppress(raftq.InvalidArgument):  # It is refused if it finds a cluster down.
                    shards = {row["name"] for row in await change(name)}
                await asyncio.sleep(rng.random() / 2)
            await crashing
            await asyncio.sleep(3)

        await with_load(world, client, seed, work)

    simulate(scenario, seed=seed, homes=1 + 2 * (seed % 2))


@pytest.mark.parametrize("seed", [2])
def test_random_changes_and_crashes(seed):
    random_run(seed)


@pytest.mark.soak
@pytest.mark.parametrize("seed", [1, *range(3, 40)])
def test_more_seeds(seed):
    random_run(seed)


@simulated
async def test_a_lost_shard_is_rebuilt_from_the_members(world, client):
    await add_shards(client, "ab")
    many = [f"queue{number}" for number in range(60)]
    plain, split, moved, gone, local, mirrored, halved = owned_by(client, "b", many)[:7]
    await client.create_queue(plain, clusters=["a"])
    await client.create_queue(split, clusters=["a", "c"], prefer="availability")
    await client.create_queue(moved, clusters=["a", "b"])
    await client.move_queue(moved, "c", source="a")
    await client.move_queue(moved, "a", source="b")
    await client.create_queue(gone, clusters=["b"])
    await client.create_queue(halved, clusters=["b", "c"])
    await client.create_queue(mirrored, clusters=["a"])
    async with world.direct("c") as direct:
        for name in (local, mirrored):
            await direct.create_queue(name)
        cursor = ops.COMMIT_CURSOR(name=mirrored, cursor="raftq-mirror-1-1", partition=0, offset=0)
        await direct.call(cursor)
    await client.send_many(moved, numbered(20))
    before = await listed(client)
    assert before[moved].layout.slots == ("c", "a")

    world.power_loss("b")
    async with world.client(timeout=5) as admin:
        with pytest.raises(raftq.InvalidArgument, match=f"federated: {local} on c; repeat"):
            await admin.remove_shard("b", force=True)
        shards = await admin.remove_shard("b", force=True, unnoted="adopt")
        assert [row["name"] for row in shards] == ["a"]
        after = await listed(admin)
        assert after.keys() == before.keys() - {gone} | {local}
        for name in (plain, split, moved, mirrored):
            assert after[name].layout == before[name].layout
            assert after[name].revision > max(each.revision for each in before.values())
        assert set(after[halved].layout.slots) == {"c"}
        await admin.remove_cluster("b", force=True)
        await admin.add_shard("c")
    assert sorted(bodies(await take_all(client, moved))) == sorted(numbered(20))


@simulated
async def test_a_rebuild_takes_only_queues_with_their_own_notes(world, client):
    await client.create_queue("q", clusters=["a"])
    await client.add_shard("b")
    await client.create_queue("later", clusters=["c"])
    before, rows = await listed(client), []
    async with world.direct("a") as a, world.direct("c") as c:
        [note] = await a.cursors("q")
        for direct, name in ((c, "q"), (a, "restored"), (a, "local"), (c, "local")):
            await direct.create_queue(name)
            if name != "local":  # As a restore does.
                await direct.call(ops.COMMIT_CURSOR(name=name, cursor=note, partition=0, offset=0))
    world.power_loss("b")
    async with world.client(timeout=5) as admin:
        with pytest.raises(raftq.InvalidArgument, match=": local on a, local on c, restored on a;"):
            await admin.remove_shard("b", force=True)
        with pytest.raises(raftq.Busy):
            await admin.get_queue("q")
        await admin.remove_shard("b", force=True, unnoted="skip", rebuilt=rows.append)
        after = await listed(admin)
    assert [each.layout for each in after.values()] == [each.layout for each in before.values()]
    assert [tuple(row.values()) for row in rows] == [
        ("later", ["c"], []),
        ("local", [], ["a", "c"]),
        ("q", ["a"], ["c"]),
        ("restored", [], ["a"]),
    ]


async def give_up_b(world, client):
    """`b` is rebuilt without these records, which have no queues. Returns the names of two."""
    await register(client)
    await add_shards(client, "ab")
    names = owned_by(client, "b")[:2]
    world.fabric.partition(["b"], ["h0", "a", "c", "admin"])
    async with world.client("admin", timeout=5) as admin:
        await admin.remove_shard("b", force=True)
        await admin._registry.write(names[0], 0, layout(7))
    return names


@pytest.mark.parametrize("way", ["cut off", "stopped", "stopped, home down", "stopped, removed"])
def test_a_lost_shard_that_returns_forwards(way):
    async def scenario(world, client):
        changed, gone = await give_up_b(world, client)
        if "stopped" in way:
            world.power_loss("b")
        if "removed" in way:
            await client.remove_cluster("b", force=True)
        if "home down" in way:
            world.power_loss("h0")
        await asyncio.sleep(1)
        world.fabric.heal()
        if "stopped" in way:
            world.start("b")
        else:
            await asyncio.sleep(5)
        async with world.direct("b") as direct:
            [(_, revision, found)] = (await direct.call(ops.FEDERATION(name=changed)))["queues"]
            assert (found["parts"], stored(world, "b")) == ({"a": 7}, {})
            began = world.loop.now
            for _ in range(10):
                assert (await direct.call(ops.FEDERATION(name=gone)))["queues"] == []
            assert world.loop.now - began < 1_000_000
            await direct.call(ops.PUT_FEDERATION_QUEUE(name=changed, revision=revision))
        assert changed not in stored(world, "a")

    simulate(scenario)


@simulated
async def test_a_lost_shard_joins_again_without_its_records(world, client):
    _, gone = await give_up_b(world, client)
    await client.remove_cluster("b", force=True)
    before = await listed(client)
    assert gone in stored(world, "b")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ShardFence, "_learn", lambda *_: asyncio.sleep(0))
        world.fabric.heal()
        await client.add_cluster("b", world.url("b"))
        await client.add_shard("b")
    assert await listed(client) == before


@simulated
async def test_the_url_of_the_home_cluster_changes_only_on_request(world, client):
    await client.add_shard("a")
    longer = world.url("home") + ",only-here:7400"
    for url, name in ((longer, "b"), (world.url("b"), "c")):
        async with raftq.AsyncFederatedClient(url, outside=client._registry.outside) as other:
            await other.add_shard(name)
            assert other._registry.shards.home_url == world.url("home")
    with pytest.raises(raftq.InvalidArgument, match="cannot log in"):
        await client.add_shard("a", home_url=world.url("c"))
    await client.add_shard("a", home_url=longer)
    assert world.nodes["c"].metadata.machine.shard_role.map.home_url == longer


@pytest.mark.parametrize(
    ("lost", "change", "step"),
    [
        ("c", "add", commands.FreezeRecords),
        ("c", "add", commands.ActivateRecords),
        ("b", "add", commands.ReceiveRecords),
        ("b", "remove", commands.ReleaseRecords),
        ("c", "remove", commands.ReceiveRecords),
        ("bc", "remove", commands.FreezeRecords),
    ],
)
def test_a_shard_that_is_lost_during_a_change_is_rebuilt(monkeypatch, lost, change, step):
    propose = ShardLinks.propose

    async def scenario(world, client):
        async def crashing(links, cluster, command):
            await propose(links, cluster, command)
            if isinstance(command, step):
                monkeypatch.setattr(ShardLinks, "propose", propose)
                for host in lost:
                    world.power_loss(host)

        for name in NAMES[:12]:
            await client.create_queue(name, clusters=["a"], prefer="availability")
        await add_shards(client, "b" if change == "add" else "bc")
        before = await listed(client)
        monkeypatch.setattr(ShardLinks, "propose", crashing)
        async with world.client(timeout=5) as admin:
            with pytest.raises(raftq.Timeout, match="held up"):
                await (admin.add_shard("c") if change == "add" else admin.remove_shard("b"))
            if len(lost) > 1:
                with pytest.raises(raftq.ConnectionFailed, match="shard remove c --force"):
                    await admin.remove_shard("b", force=True)
                with pytest.raises(raftq.Busy, match="of the registry"):
                    await client._registry.fetch(owned_by(client, "b")[0])
            shards = await admin.remove_shard(lost[-1], force=True)
            assert not {row["name"] for row in shards} & set(lost)
            after = await listed(admin)
        assert [each.layout for each in after.values()] == [each.layout for each in before.values()]
        assert all(after[name].revision >= before[name].revision for name in before)

    simulate(scenario)


@pytest.mark.parametrize("has_switched", [False, True])
def test_a_rebuild_ends_an_exact_move(monkeypatch, has_switched):
    async def interrupt(*_, **__):
        interrupted.append(True)
        await asyncio.sleep(1_000)

    async def scenario(world, client):
        await client.add_shard("b")
        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(20))
        with monkeypatch.context() as patch:
            patch.setattr(move_ending, "_complete_config" if has_switched else "finish", interrupt)
            moving = asyncio.create_task(client.move_queue("q", "c"))
            await until(lambda: interrupted)
        world.power_loss("b")
        async with world.client(timeout=5) as admin:
            await admin.remove_shard("b", force=True)
            queue = await admin.get_queue("q")
            assert (queue.clusters, queue.state) == (("c" if has_switched else "a",), "active")
            await admin.send("q", b"20")
            assert bodies(await take_all(admin)) == numbered(21)
        async with world.direct("a" if has_switched else "c") as other:
            assert await other.list_queues() == []
        moving.cancel()

    interrupted = []
    simulate(scenario)


@simulated
async def test_clusters_with_different_users(world, client):
    logins = {name: {"user": "root", "password": f"{name}-password"} for name in "ab"}
    for name, login in {"home": ADMIN, **logins}.items():
        async with world.direct(name) as direct:
            await direct.create_user(login["user"], staged=True)
            await direct.grant(login["user"], ["admin"])
            await direct.create_user(*login.values())
    async with world.direct("home", **ADMIN) as home:
        await home.create_user("shop", "shop-password")
        await home.grant("shop", ["manage"], queues="q1*")
    async with world.client(**ADMIN, cluster_options=logins) as admin:
        await add_shards(admin, "ab")
        with pytest.raises(raftq.InvalidArgument, match="secure it first"):
            await admin.add_shard("c")
        records = await register(admin)
    async with world.client(user="shop", password="shop-password") as shop:
        own = {name: row for name, row in records.items() if name.startswith("q1")}
        assert await listed(shop) == own
        for name, row in own.items():
            assert await shop._registry.fetch(name) == row
            await shop._registry.write(f"{name}-new", 0, layout(1))
        for call in (shop._registry.fetch("q2"), shop.remove_shard("a")):
            with pytest.raises((raftq.AccessDenied, raftq.AuthenticationFailed)):
                await call
        with pytest.raises(raftq.AccessDenied):
            await shop._registry.home.call(ops.SHARD_PAGE(after=0))
    tables = [world.nodes[host].metadata.machine._tables for host in "ab"]
    assert sum(each.federated_by["shop"] for each in tables) == len(own)

    node = world.nodes["a"]
    token = await node.access.master_keys.token(node.metadata.machine.shard_role.map.token)
    assert token.partition(".")[2].encode() not in b"".join(node.metadata.machine.snapshot())
    async with world.direct("b", token=token) as peer:
        assert (await peer.call(ops.SHARD_PAGE()))["clusters"]
        create_user = ops.SHARD_COMMAND(command=encode(commands.CreateUser("x", "")))
        for call in (peer.call(create_user), peer.list_queues(), peer.create_queue("x")):
            with pytest.raises(raftq.AccessDenied):
                await call


@simulated
async def test_refusals(world, client):
    with pytest.raises(raftq.InvalidArgument, match="unknown cluster"):
        await client.add_shard("d")
    with pytest.raises(raftq.InvalidArgument, match="has no shards"):
        await client.remove_shard("a")
    await client.add_shard("a")
    async with world.direct("home") as home:
        with pytest.raises(raftq.InvalidArgument, match="not lost"):
            await home.call(ops.MARK_CLUSTER_LOST(name="a"))
    async with world.client(at="c") as other:
        await other.add_cluster("b", world.url("b"))
        await other.add_shard("b")
    for name in "bc":
        with pytest.raises(raftq.ClusterMismatch, match="choose another"):
            await client.add_shard(name)


@pytest.mark.campaign("delay")
@pytest.mark.parametrize("delay", [0, 0.1])
def test_a_cluster_is_drained_and_removed_during_a_handover(delay):
    async def scenario(world, client):
        await client.add_shard("a")
        for name in NAMES[:6]:
            await client.create_queue(name, clusters=["c"])
            await client.send(name, b"x")
        async with world.client("admin") as admin:
            adding = asyncio.create_task(admin.add_shard("b"))
            await until(lambda: world.nodes["h0"].metadata.machine.shard_role.map.previous)
            await asyncio.sleep(delay)
            assert sorted(await client.drain_cluster("c")) == NAMES[:6]
            await client.remove_cluster("c")
            await adding
        for name in NAMES[:6]:
            assert bodies(await take_all(client, name)) == [b"x"]

    simulate(scenario)
