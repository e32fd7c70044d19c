"""What a node does for one queue, or while nothing happens, does not grow with the number of queues."""

import asyncio
import cProfile
import pstats
import re

import pytest
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

from raftq.base.wire import cbor
from raftq.base.wire.frames import FrameKind
from raftq.broker.queue.administration import retention as queue_retention
from raftq.broker.server.admin import queue_stats
from raftq.broker.server.admin import queues as queue_operations
from raftq.broker.server.backup import catalog
from raftq.broker.server.stats import queue_metrics
from raftq.broker.server.stats.queue_metrics import QueueMetrics
from raftq.copies.backup.cluster import ClusterRequests
from raftq.gateway.ui import many_queues
from raftq.log.host.snapshots import expiry, retention, truncation, truncation_plan
from raftq.log.host.tuning import Tuning
from raftq.log.storage.group_log import Sizes

ADDED = 600
OPTIONS = {"partitions": 1, "semantics": "sqs", "dead_letter_queue": "bob-dead"}


def calls_of(work):
    profile = cProfile.Profile()
    profile.runcall(work)
    return pstats.Stats(profile).total_calls


def add_queues(wire, names):
    requests = [{"do": "create_queue", "name": name, "config": OPTIONS} for name in names]
    for heard in [wire.ask(FrameKind.CONTROL, cbor.encode(each)) for each in requests]:
        wire.reply(heard)


def costs(world, bob, admin):
    """Python calls by kind of work. The least of three leaves out the timers that fall into one."""
    busy = bob.control(do="metadata", queue="bob-busy")["queues"][0]

    def publish():
        world.run(0.1)
        bob.publish(busy, [bytes(200_000)])

    def last_page(operation):
        newest = world.nodes["n1"].metadata.machine.next_queue
        bob.control(do=operation, after=newest - 2)

    works = {
        "create": lambda: bob.create("bob-new", **OPTIONS),
        "update": lambda: bob.control(do="update_queue", name="bob-new", config={"delay": 1}),
        "list": lambda: last_page("list_queues"),
        "page of statistics": lambda: last_page("queue_stats"),
        "statistics": lambda: bob.control(do="queue_stats", name="bob-new"),
        "delete": lambda: bob.control(do="delete_queue", name="bob-new", force=True),
        "status": lambda: admin.control(do="status"),
        "a tenant's status": lambda: bob.control(do="status"),
        "names": lambda: bob.control(do="queue_names", prefix="", after="bob-b", limit=2),
        "publish": publish,
    }
    rounds = [{name: calls_of(work) for name, work in works.items()} for _ in range(3)]
    return {name: min(each[name] for each in rounds) for name in works}


def test_names_and_counts_follow_a_users_grants():
    with SecuredWorld("n1") as world:
        world.add_user("bob", manage="a*", send="b*x", receive="_*")
        bob, admin = world.login("bob"), world.login("admin")
        admin.control(do="put_federation_cluster", name="c", id="1" * 32, url="raftq://c:1", draining=False)
        for name in ("bx", "a", "b", "c", "ab", "b1x", "_a"):
            admin.create(name, partitions=len(name))
            layout = {"parts": {"c": 1}, "slots": ["c"]}
            admin.control(do="put_federation_queue", name=name, revision=0, layout=layout)
            status = bob.control(do="status")
        assert (status["queues"], status["partitions"]) == (5, 10)
        assert admin.control(do="status")["partitions"] == 12
        for prefix, after, limit, names in [
            ("", "", 9, ["_a", "a", "ab", "b1x", "bx"]),
            ("", "a", 2, ["ab", "b1x"]),
            ("b", "", 1, ["b1x"]),
            ("c", "", 9, []),
        ]:
            for operation in ("queue_names", "federation_names"):
                reply = bob.control(do=operation, prefix=prefix, after=after, limit=limit)
                assert reply["names"] == names


def test_no_work_grows_with_idle_queues():
    with SecuredWorld("n1") as world:
        world.add_user("bob", manage="bob-*", send="bob-*", receive="bob-*")
        world.call(lambda admin: admin.set_quota("bob", stored_bytes=10**9))
        bob, admin = world.login("bob"), world.login("admin")
        bob.create("bob-dead", partitions=1)
        bob.create("bob-busy", partitions=1)

        def measure():
            requests = costs(world, bob, admin)
            world.run(10)  # Periodic jobs visit each new queue once.
            return requests | {"idle": calls_of(lambda: world.run(10))}

        few = measure()
        add_queues(bob, [f"bob-{number}" for number in range(ADDED)])
        many = measure()
    grown = {name: many[name] - few[name] for name in few}
    assert max(grown.values()) < ADDED, grown


def test_a_user_finds_few_queues_among_many_in_slices(monkeypatch):
    monkeypatch.setattr(queue_operations, "SLICE_QUEUES", 2)
    with SecuredWorld("n1") as world:
        world.add_user("ann", receive="ann-*")
        admin = world.login("admin")
        for name in ("a", "b", "ann-1", "c", "d", "e", "ann-2", "f"):
            admin.create(name, partitions=1)
        ann = world.login("ann")
        for operation in ("list_queues", "queue_stats"):
            page = ann.control(do=operation, after=0)
            assert [each["name"] for each in page["queues"]] == ["ann-1", "ann-2"]
            assert page["next"] is None
        assert [each.control(do="status")["queues"] for each in (ann, admin)] == [2, 8]


def test_pages_of_statistics_can_be_searched_and_can_leave_out_unused_queues(monkeypatch):
    async def names(client, **fields):
        return [each.name for each in await many_queues.fetch(client, fields)]

    async def scenario(client):
        for number in range(12):
            await client.create_queue(f"Q{number}", partitions=1 + number % 2)
        assert await names(client, in_use=True) == []
        assert await names(client, search="q1") == ["Q1", "Q10", "Q11"]
        used = [f"Q{number}" for number in (0, 1, 2, 3, 5, 7, 8, 11)]
        for name in used:
            await client.send(name, b"x")
        await client.ack(await client.receive("Q2", wait=5))
        assert await names(client, in_use=True) == used
        await asyncio.sleep(10)
        await client.delete_queue("Q3", force=True)
        assert await names(client, in_use=True) == ["Q0", "Q1", "Q5", "Q7", "Q8", "Q11"]
        assert await names(client, in_use=True, search="1") == ["Q1", "Q11"]

    monkeypatch.setattr(queue_stats, "PAGE_PARTITIONS", 2)
    with ServerCluster() as world:
        world.carry_out(scenario)


def test_the_metrics_of_unlabelled_queues_add_up_without_a_visit_to_the_unused(monkeypatch):
    async def other(*names):
        node, sampled[:] = world.nodes["n1"], []
        page = (await QueueMetrics(node.context, node.stats).render()).decode()
        lines = (re.findall(rf'raftq_queue_{name}{{queue="__other__".* (.*)', page) for name in names)
        return [sum(map(float, each)) for each in lines]

    async def scenario(client):
        for number in range(10):
            await client.create_queue(f"q{number}", partitions=2)
        assert await other("partitions", "depth", "paused") == [18, 0, 0]
        assert len(sampled) == 1
        await client.send_many("q3", [b"x"] * 3)
        await client.send("q4", b"x")
        await client.purge_queue("q4")
        await client.update_queue("q5", paused=True)
        for _ in range(2):
            await asyncio.sleep(3)
            assert await other("partitions", "depth", "paused", "discarded_total") == [18, 3, 1, 1]
        assert len(sampled) == 4

    sample_queue, sampled = queue_metrics.sample_queue, []
    monkeypatch.setattr(queue_metrics, "sample_queue", lambda *each: sampled.append(each) or sample_queue(*each))
    with ServerCluster("n1", tuning=Tuning(metrics_max_queues=1)) as world:
        world.carry_out(scenario)


def test_a_catalog_is_the_same_in_slices(monkeypatch):
    async def scenario(client):
        assert (await ClusterRequests(client).catalog())[0]["queues"] == []
        for name in "abcde":
            await client.create_queue(name)
        whole, _ = await ClusterRequests(client).catalog()
        assert [each["name"] for each in whole["queues"]] == list("abcde")
        monkeypatch.setattr(catalog, "SLICE_QUEUES", 2)
        monkeypatch.setattr(catalog, "_PAGE_BYTES", 100)
        assert (await ClusterRequests(client).catalog())[0] == whole

    with ServerCluster("n1") as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("is_held_up", [False, True])
def test_many_partitions_expire_and_are_released_a_few_at_a_time(monkeypatch, is_held_up):
    async def scenario(client):
        await client.create_queue("first", **options)
        await client.create_queue("busy", **options)
        if is_held_up:  # Compaction then removes the others' bodies before their release.
            await client.send("first", b"x")
        for name in names:
            await client.create_queue(name, retain="log", retain_seconds=2, **options)
            await client.send(name, bytes(5_000))
        for count in range(60):
            await client.send("busy", bytes(500))
            await client.ack(await client.receive("busy", wait=5))
            await asyncio.sleep(0.25)
            if is_held_up and count == 40:
                await client.ack(await client.receive("first"))

    names, options = [f"q{n}" for n in range(20)], {"partitions": 1, "audit_retention": 0}
    summary, sizes = queue_retention.summary, []
    monkeypatch.setattr(queue_retention, "summary", lambda *each: sizes.append(len(each[3])) or summary(*each))
    monkeypatch.setattr(truncation_plan, "BOUNDS_PER_COMMAND", 2)
    monkeypatch.setattr(retention, "_PARTITIONS_PER_STEP", 3)
    monkeypatch.setattr(truncation, "_PARTITIONS_PER_STEP", 3)
    monkeypatch.setattr(expiry, "_PARTITIONS_PER_STEP", 3)
    small = {"retention_us": 10**6, "expire_us": 10**6, "sizes": Sizes(2**14, 2**16, 0, 0)}
    with ServerCluster("n1", groups=1, tuning=Tuning(snapshot_entries=20, **small)) as world:
        world.carry_out(scenario)
        group = world.group("n1", 1)
        assert [group.machine.describe(queue, 0).released for queue in range(3, 23)] == [1] * 20
        assert group.log.compaction.base.index > 100
    assert max(sizes) <= 4
