"""A group without a quorum is reported, gets no new work, and is used again when it returns."""

import asyncio
from collections import Counter

import pytest
from scraping import Scraper
from support.damaged_world import FIVE, Damaged
from support.growing_world import Growing
from support.recovery_world import Disaster

from raftq.broker.server.replicas.replica_store import amnesia_path
from raftq.cli.cluster.cluster_status import unavailable
from raftq.embedded.readiness import not_ready
from raftq.errors import Busy, InvalidArgument, NoQuorum, RaftqError
from raftq.log.storage import small_file
from raftq.sim.faults.mutations import planted


@pytest.fixture
def five():
    with Damaged(*FIVE) as world:
        yield world.prepare()


@pytest.fixture
def three():
    with Damaged() as world:
        yield world.prepare()


def test_every_surviving_node_is_ready_and_reports_the_dead_group(five):
    five.kill_group()
    assert five.unready() == {}
    scraper = Scraper(five)
    five.call(scraper.scrape())
    assert scraper.values("group_is_dead", group=str(five.dead)) == [1, 1, 1]
    assert scraper.total("group_is_dead") == 3
    for name in five.nodes:
        status = five.connect(name).control(do="status")
        [dead] = status["dead_groups"]
        assert (dead["group"], dead["queues"]) == (five.dead, ["jobs"])
        assert dead["cannot_vote"] == dict.fromkeys(five.down, "is down")
        assert f"group {five.dead} has no quorum" in str(unavailable(status))
    five.revive()
    assert five.call(five.client.status())["dead_groups"] == []


def test_new_partitions_avoid_the_dead_group_from_the_moment_it_dies(five):
    client = five.client
    five.kill_group(seconds=0.01)  # The connections reset; no election has timed out.
    five.call(client.create_queue("wide", partitions=8))
    assert sorted(Counter(five.groups_of("wide")).values()) == [2, 2, 2, 2]
    five.call(client.create_queue("small"))
    five.call(client.update_queue("small", partitions=6))
    five.call(client.create_queue("own", partitions=2, dedicated=True))
    assert five.dead not in five.groups_of("wide") + five.groups_of("small")
    with pytest.raises(InvalidArgument, match=f"group {five.dead}, which has no quorum"):
        five.call(client.create_queue("near", partitions=5, colocate_with="jobs"), seconds=1)
    five.revive()
    five.call(client.create_queue("later", partitions=5))
    assert five.dead in five.groups_of("later")
    five.until(lambda: five.digests_agree(0))


def _stop_before(world, name):
    world.kill(name)
    world.run(2)
    yield
    yield
    world.start(name)


def _stop_after(world, name):
    yield
    world.kill(name)
    yield
    world.start(name)


def _exhaust_disk(world, name):
    disk = world.machines[name].disk
    capacity = disk.capacity_bytes
    for _ in range(2):  # The second time takes the space of the ballast.
        disk.capacity_bytes = disk.used_bytes
        world.send()
        world.run(3)
    yield
    yield
    disk.capacity_bytes = capacity


@pytest.mark.parametrize("fault", [_stop_before, _stop_after, _exhaust_disk])
def test_a_dedicated_group_starts_without_a_node_that_cannot_create_its_replica(fault):
    with Disaster(3) as world:
        client = world.client
        world.call(client.create_queue("own", dedicated=True))
        count = len(world.metadata.groups())
        steps = fault(world, next(name for name in world.names if name != world.leader(0)))
        next(steps)
        growth = world.client_process.spawn(client.update_queue("own", partitions=2))
        world.until(lambda: len(world.metadata.groups()) > count)
        next(steps)
        world.until(growth.done, 40)
        assert growth.result().partitions == 2
        for key in range(8):
            world.call(client.send("own", b"x", key=b"%d" % key))
        next(steps, None)
        world.until(lambda: all(len(g.replicas) == 3 and not g.is_changing for g in world.metadata.groups()), 60)
        directories = {path.split("/")[0] for each in world.machines.values() for path in each.disk.paths()}
        assert [name for name in directories if name.startswith("group-") and "." in name] == []


def test_no_dedicated_group_is_begun_without_a_majority_of_its_nodes():
    with Growing("n1") as world:
        world.fill().boot("n2")
        world.run(2)
        world.kill("n2")
        world.run(2)
        with pytest.raises(Busy, match="n2 is down"):
            world.call(world.client.create_queue("own", dedicated=True))
        assert [queue.name for queue in world.call(world.client.list_queues())] == ["q"]


async def send_in_every_way(client, named, tag):
    """Returns the bodies, and the partitions that took them."""
    bodies = [b"%s %d" % (tag, number) for number in range(50)]
    pending = iter(bodies)
    receipts = []
    async with client.producer("jobs") as producer:
        for _ in range(10):
            async with client.transaction() as transaction:
                await transaction.send("jobs", next(pending))
            receipts += transaction.receipts
            receipts.append(await client.send("jobs", next(pending)))
            receipts += await client.send_many("jobs", [next(pending)], keys=[None])
            receipts.append(await named.send(next(pending), headers={"a": "b"}))
            await producer.submit(next(pending))
    return bodies, {each.partition for each in receipts}


def test_keyless_sends_skip_the_dead_group_and_return_to_it(five):
    named = five.call(five.client.producer("jobs", name="billing").open())
    sent, used = five.call(send_in_every_way(five.client, named, b"before"))
    assert used == set(range(5))
    five.kill_group()
    (bodies, used), seconds = five.timed(send_in_every_way(five.client, named, b"during"))
    assert used == set(range(5)) - {five.partition}
    assert seconds < 3
    for options in ({"key": five.key}, {"dedup_id": five.key}):
        with pytest.raises(NoQuorum):
            five.call(five.client.send("jobs", b"stays", **options))
    five.revive()
    later, used = five.call(send_in_every_way(five.client, named, b"after"))
    assert used == set(range(5))
    assert sorted(each.body for each in five.drain("jobs")) == sorted(sent + bodies + later)


def test_a_refused_send_moves_and_one_of_unknown_outcome_does_not(five):
    async def send(body):
        try:
            return await five.client.send("jobs", body)
        except RaftqError as error:
            return error

    async def send_for_a_while():
        tasks = {}
        for number in range(100):
            tasks[b"%d" % number] = asyncio.create_task(send(b"%d" % number))
            await asyncio.sleep(0.02)
        return {body: await task for body, task in tasks.items()}

    # The surviving leader appends sends that it cannot commit, then steps down.
    [survivor] = set(five.nodes["n1"].metadata.nodes_of(five.dead)) - set(five.down)
    five.call(five.client.cluster.transfer(five.dead, survivor))
    five.call(five.client.send("jobs", b"first", key=five.key))
    five.kill_group(seconds=0)
    results = five.call(send_for_a_while())
    failed = {body: each for body, each in results.items() if isinstance(each, RaftqError)}
    assert 0 < len(failed) < 20
    assert {each.outcome for each in failed.values()} == {"unknown"}
    five.revive()
    stored = five.drain("jobs")
    assert max(Counter(each.body for each in stored).values()) == 1
    assert {each.body for each in stored} >= results.keys() - failed.keys()
    assert {each.partition for each in stored if each.body in failed} <= {five.partition}


def test_a_transaction_leaves_a_group_that_the_client_took_for_alive(five):
    async def commit():
        async with five.client.transaction() as transaction:
            await transaction.send("jobs", b"x")
        return transaction.receipts[0].partition

    async def commit_many():
        return await asyncio.gather(*(commit() for _ in range(30)))

    five.call(five.client.send("jobs", b"x"))
    five.kill_group(seconds=0.7)
    assert five.partition not in five.call(commit_many())


def test_receivers_do_not_wait_for_the_dead_group(five):
    client = five.client
    five.call(client.send("jobs", b"stranded", key=five.key))
    five.call(client.subscribe("jobs", "other"))
    five.kill_group()

    async def round_trips():
        for _ in range(10):
            await client.send("jobs", b"x")
            await client.ack(await client.receive("jobs", max_messages=10, wait=1))
            await client.send("jobs", b"x")
            [lease] = await client.lease("jobs", max_messages=10, wait=1)
            await client.ack_leases("jobs", [lease.handle])

    async def consume():
        async with client.consumer("jobs", subscription="other") as consumer:
            for number in range(10):
                await client.send("jobs", b"%d" % number)
                message = await anext(consumer)
                await message.ack()
        await client.ack(await client.receive("jobs", max_messages=10))

    assert five.timed(round_trips())[1] < 2
    five.call(client.ack(five.call(client.receive("jobs", subscription="other", max_messages=20))))
    assert five.timed(consume())[1] < 2
    waiting = five.client_process.spawn(client.receive("jobs", wait=20))
    five.run(1)
    five.revive()
    assert [each.body for each in waiting.result()] == [b"stranded"]


def test_dead_letters_without_a_key_are_forwarded_around_the_dead_group(five):
    client = five.client
    five.kill_group()
    five.call(client.create_queue("source", partitions=5, dead_letter_queue="jobs"))
    five.call(client.send("source", b"keyed", key=five.key))
    for _ in range(10):
        five.call(client.send("source", b"keyless"))
    five.call(client.nack(five.call(client.receive("source", max_messages=11)), reject=True))
    five.run(1)
    assert [each.body for each in five.drain("jobs")] == [b"keyless"] * 10
    five.revive()
    assert [(each.body, each.partition) for each in five.drain("jobs")] == [(b"keyed", five.partition)]


@pytest.mark.parametrize("damage", ["amnesia", "lost directory", "empty node"])
def test_a_node_is_not_ready_and_does_not_count_until_its_replica_votes(three, damage):
    three.call(three.client.send_many("jobs", [bytes(50_000)] * 20, keys=three.key))
    if damage == "amnesia":
        three.forget("n3", 1)
    else:
        three.kill("n3")
        three.wipe("n3", below="group-1/" if damage == "lost directory" else "")
        three.start("n3")
    if damage == "empty node":
        three.run(2)
        assert three.lost_without("n2") == [0, 1, 2, 3]
        three.call(three.client.replace_node("n3"))
    three.until(lambda: not not_ready(three.nodes["n3"]))
    replica = three.group("n3", 1)
    assert replica.raft.may_vote
    assert replica.raft.membership.is_voter(replica.replica)
    three.kill("n2")
    three.call(three.client.send("jobs", b"x", key=three.key))
    three.call(three.client.create_queue("other"))


def test_what_if_does_not_count_a_replica_that_cannot_vote(three):
    assert three.lost_without("n2") == []
    three.group("n3", 1).quarantine("test")
    found = three.call(three.client.cluster.what_if("n2"))
    assert (found["safe"], found["queues"]) == (False, ["jobs"])
    [group] = [each for each in found["groups"] if not each["quorum"]]
    assert group["left"] == ["n1"]
    assert group["cannot_vote"] == {"n3": "has a quarantined replica"}
    assert three.lost_without("n3") == []
    three.run(15)  # Past the first balancing of leaderships.
    assert list(three.unready()) == ["n3"]


def test_a_group_that_died_of_damage_leaves_some_node_ready(three):
    three.call(three.client.cluster.transfer(1, "n1"))
    three.call(three.client.cluster.transfer(1, "n2"))
    three.run(0.5)
    for name in three.down:
        small_file.save(three.nodes[name].environment.disk, amnesia_path(1), b"amnesiac")
    three.kill_group(seconds=0)
    three.start(*three.down)
    three.run(3)
    assert list(three.unready()) == ["n2", "n3"]
    assert three.lost_without("n3") == [1]
    [reason] = [each for each in three.call(three.client.why("jobs")) if each.code == "no_leader"]
    assert "n2 has a replica that lost durable state" in reason.text
    three.forget("n1", 1)
    three.run(3)
    assert three.unready() == {}
    assert "group 1 has no quorum" in str(unavailable(three.call(three.client.status())))


def test_a_node_is_not_ready_until_a_tunnel_reaches_its_live_group(five):
    cut, *others = five.nodes["n1"].metadata.nodes_of(five.dead)
    five.call(five.client.cluster.transfer(0, min(set(FIVE) - {cut, *others})))
    with planted("no_tunnels"):
        five.fabric.partition([cut], others)
        five.run(8)
    assert f"group {five.dead} has no leader" in str(five.unready()[cut])
    assert not five.nodes[cut].health.dead_groups()
    five.run(5)
    assert not five.unready()
