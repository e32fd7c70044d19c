"""A backup is one consistent cut, and its holds end whatever happens to the command."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random

import pytest
from support.backup_world import HOUR, back_up, drain, in_new_cluster, new_repository, run
from support.server_moves import call, groups_of, move, start_move
from support.server_world import ServerCluster

from raftq.base.limits import KIB
from raftq.base.wire import operations as ops
from raftq.broker.server.dead_letter_forwarder import _SubscriptionForwarder
from raftq.copies.backup.cluster_requests import ClusterRequests
from raftq.copies.backup.create import PartitionSaver, create
from raftq.copies.backup.cut import ConsistentCut
from raftq.copies.backup.restore import restore
from raftq.errors import Busy, RaftqError, SessionExpired, Timeout
from raftq.log.host.proposals import DeferredProposals
from raftq.log.host.tuning import Tuning
from raftq.log.storage.group_log import Sizes

BODIES = [b"%03d" % number for number in range(60)]
EAGER = Tuning(snapshot_entries=20, retention_us=200_000, expire_us=200_000, sizes=Sizes(16 * KIB, 64 * KIB, 0, 0))


@pytest.fixture
def cluster():
    with ServerCluster(groups=2) as world:
        yield world


async def two_stages(client, **options):
    """Creates "b" in group 1, and "a" with all messages in group 2."""
    await client.create_queue("b")
    await client.create_queue("a", **options)
    for name, group in ("b", 1), ("a", 2):
        if await groups_of(client, name) != [group]:
            await move(client, name, group=group)
    await client.send_many("a", BODIES)


async def work(client):
    while True:
        for message in await client.receive("a", max_messages=1, wait=1):
            await client.send("b", message.body)
            await message.ack()
            await asyncio.sleep(0.02)


async def both(client):
    await asyncio.sleep(2)  # Dead letters are forwarded.
    return await drain(client, "a"), await drain(client, "b")


def capture_b_first(monkeypatch, between):
    """Runs `between()` once, after group 1 has captured and before group 2 does."""
    capture, remaining = ConsistentCut._capture, [between]
    captured = asyncio.Event()

    async def ordered(self, group, keys):
        if group == 2 and remaining:
            await captured.wait()
            await remaining.pop()()
        await capture(self, group, keys)
        captured.set()

    monkeypatch.setattr(ConsistentCut, "_capture", ordered)


def back_up_pipeline(world):
    repository = new_repository()

    async def scenario(client):
        await two_stages(client)
        worker = asyncio.create_task(work(client))
        await asyncio.sleep(0.2)
        await create(client, repository)
        worker.cancel()

    run(world, scenario)
    return in_new_cluster(repository, both)


@pytest.mark.parametrize("holds", [True, False], ids=["holds", "independent cuts"])
def test_a_running_pipeline_loses_nothing_only_with_holds(cluster, monkeypatch, holds):
    capture_b_first(monkeypatch, lambda: asyncio.sleep(0.3))
    if not holds:
        monkeypatch.setattr(DeferredProposals, "defers", lambda *_: False)
    first, second = back_up_pipeline(cluster)
    assert first
    assert second
    assert ({*first, *second} == set(BODIES)) is holds


@pytest.mark.parametrize(("level", "acks"), [(10, "quorum"), (10, "leader"), (9, "quorum")])
def test_a_backup_has_no_send_without_an_earlier_one_from_level_10(monkeypatch, level, acks):
    repository = new_repository()

    async def order_and_pay(client):
        for number in count():
            await client.send("b", b"%d" % number, acks=acks)
            await client.send("a", b"%d" % number, acks=acks)
            await asyncio.sleep(0.02)

    async def scenario(client):
        await two_stages(client)
        sender = asyncio.create_task(order_and_pay(client))
        await asyncio.sleep(0.2)
        await create(client, repository)
        assert not sender.done()
        sender.cancel()

    capture_b_first(monkeypatch, lambda: asyncio.sleep(0.3))
    with ServerCluster(groups=2, max_feature_level=level) as world:
        run(world, scenario)
    payments, orders = in_new_cluster(repository, both)
    assert orders
    assert (set(payments[len(BODIES) :]) <= set(orders)) is (level == 10)


def test_deferred_sends_keep_their_order_and_timeouts_beside_the_hold_of_a_standby(cluster):
    async def hold(client):
        await two_stages(client)
        await call(client, ops.BACKUP_HOLD(group=1, hold_us=3_000_000, defers_sends=True))
        return await call(client, ops.BACKUP_HOLD(group=1, hold_us=20_000_000))

    async def send(client):
        async with client.producer("b") as producer:
            for body in BODIES:
                await producer.send(body)
                await asyncio.sleep(0.05)
        await call(client, ops.BACKUP_RELEASE(group=1, cut=standby["cut"]))  # Fails if the sends outwaited it.
        return await drain(client, "b")

    standby = run(cluster, hold)
    with pytest.raises(Timeout):
        cluster.carry_out(lambda client: client.send("b", b"late"), timeout=1)
    assert run(cluster, send) == BODIES


@pytest.mark.parametrize("fault", ["slow command", "new leader"])
def test_an_interrupted_hold_means_another_cut(cluster, monkeypatch, fault):
    takes, take = [], ConsistentCut.take

    async def counted(self, *args):
        takes.append(self)
        return await take(self, *args)

    async def interrupt():
        if fault == "new leader":
            other = next(n for n, node in cluster.nodes.items() if not node.router.leading(2))
            await takes[0]._cluster.call(ops.TRANSFER_LEADER(group=2, name=other))
        await asyncio.sleep(1.3 if fault == "slow command" else 0.3)

    monkeypatch.setattr(ConsistentCut, "take", counted)
    capture_b_first(monkeypatch, interrupt)
    first, second = back_up_pipeline(cluster)
    assert len(takes) == 2
    assert {*first, *second} == set(BODIES)


def test_a_queue_created_just_before_the_hold_is_in_the_cut(cluster, monkeypatch):
    repository, take = new_repository(), ConsistentCut.take

    async def late(self, *args):
        client = self._cluster.client
        await client.create_queue("b")
        for message in await client.receive("a"):
            await client.send("b", message.body)
            await message.ack()
        return await take(self, *args)

    async def scenario(client):
        await client.create_queue("a")
        await client.send("a", b"m")
        await create(client, repository)

    monkeypatch.setattr(ConsistentCut, "take", late)
    run(cluster, scenario)
    assert in_new_cluster(repository, both) == ([], [b"m"])


def test_a_dead_command_holds_acks_briefly_and_moves_for_its_lease(cluster):
    async def scenario(client):
        now = asyncio.get_running_loop().time
        await two_stages(client)
        messages = await client.receive("a", max_messages=1)
        await call(client, ops.BACKUP_LEASE(run=1, is_running=True, cut_at=0))
        held = await call(client, ops.BACKUP_HOLD(group=2, hold_us=1_000_000))
        start = now()
        ack = asyncio.create_task(client.ack(messages))
        await client.send("a", b"not held")
        assert await client.receive("a", max_messages=1)
        assert not ack.done()
        await ack
        assert 0.9 < now() - start < 1.1
        with pytest.raises(SessionExpired):
            await call(client, ops.BACKUP_RELEASE(group=2, cut=held["cut"]))
        with pytest.raises(Busy, match="a backup is running"):
            await client._router.call(ops.MOVE_PARTITION(name="a", partition=0, group=1), 2)
        await start_move(client, "a", group=1)
        assert 29 < now() - start < 32

    run(cluster, scenario)
    assert not any(node.host.groups[2].maintenance.retention.paused_by for node in cluster.nodes.values())


@pytest.mark.parametrize("stopped_before", ["_publish", "_resolve"])
def test_dead_letters_in_flight_are_restored_once(cluster, monkeypatch, stopped_before):
    repository, stopped = new_repository(), []

    async def stop(*_):
        stopped.append(True)
        await asyncio.sleep(HOUR)

    async def scenario(client):
        await two_stages(client, dead_letter_queue="b")
        await client.nack(await client.receive("a", max_messages=5), reject=True)
        await asyncio.sleep(1)
        return await create(client, repository)

    with monkeypatch.context() as patch:
        patch.setattr(_SubscriptionForwarder, stopped_before, stop)
        manifest = run(cluster, scenario)
    assert stopped
    assert bool(manifest.queues[1].partitions[0].arrived) is (stopped_before == "_resolve")
    assert in_new_cluster(repository, both) == (BODIES[5:], BODIES[:5])


def test_retention_waits_until_the_cut_is_saved(monkeypatch):
    repository, finish = new_repository(), PartitionSaver.finish
    bodies = [bytes([number]) * 4 * KIB for number in range(60)]

    async def filled(self, *args):
        for body in bodies:
            await self._cluster.client.send("q", body)
        return await take(self, *args)

    async def consumed_first(self, *args):
        client = self._cluster.client
        for _ in range(8):
            for body in bodies[:15]:
                await client.send("q", body)
            await drain(client, "q")
        return await finish(self, *args)

    async def first_offset(client):
        await asyncio.sleep(3)
        return (await client.describe_queue("q")).partitions[0].first_offset

    take = ConsistentCut.take
    monkeypatch.setattr(ConsistentCut, "take", filled)
    monkeypatch.setattr(PartitionSaver, "finish", consumed_first)
    with ServerCluster("n1", tuning=EAGER) as world:
        options = {"audit_retention": 0, "compression": "none"}
        run(world, lambda client: client.create_queue("q", **options))
        back_up(world, repository)
        assert run(world, first_offset) >= len(bodies)
    assert Counter(in_new_cluster(repository, lambda c: drain(c, "q"))) == Counter(bodies)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 30))
def test_backups_under_moves_and_leader_changes_lose_nothing(seed):
    random, repository = Random(seed), new_repository()

    async def disturb(client):
        while True:
            await asyncio.sleep(random.random() / 3)
            group, name = random.randint(1, 2), random.choice(world.names)
            moving = ops.MOVE_PARTITION(name=random.choice("ab"), partition=0, group=group)
            request = random.choice([moving, ops.TRANSFER_LEADER(group=group, name=name)])
            with suppress(RaftqError):
                await client._router.call(request, 0.2)

    async def scenario(client):
        await two_stages(client)
        tasks = [asyncio.create_task(each(client)) for each in (work, work, disturb)]
        manifests = []
        for _ in range(8):
            manifests.append(await create(client, repository))
            await asyncio.sleep(random.random() / 10)
        for task in tasks:
            task.cancel()
        for number, manifest in enumerate(manifests):
            await restore(client, repository, manifest, names={n: f"{n}{number}" for n in "ab"})
            found = {body for name in "ab" for body in await drain(client, f"{name}{number}")}
            assert found == set(BODIES)

    with ServerCluster(groups=2, seed=seed, tuning=EAGER) as world:
        run(world, scenario)


def test_a_sender_that_waits_for_room_does_not_block_the_cut(cluster):
    repository = new_repository()

    async def scenario(client):
        await client.create_queue("q", max_messages=2)
        await client.send_many("q", BODIES[:2])
        waiting = asyncio.create_task(client.send("q", BODIES[2]))
        await asyncio.sleep(0.1)
        await create(client, repository)
        assert not waiting.done()
        await client.ack(await client.receive("q"))
        await waiting

    run(cluster, scenario)
    assert in_new_cluster(repository, lambda client: drain(client, "q")) == BODIES[:2]


def test_a_transaction_is_in_the_cut_whole_or_not_at_all(cluster, monkeypatch):
    repository, send = new_repository(), ClusterRequests.call

    async def slow(self, request, *args):
        await asyncio.sleep(0.1 if request["do"] == ops.BACKUP_CAPTURE.name else 0)
        return await send(self, request, *args)

    async def transact(client):
        while True:
            for message in await client.receive("a", max_messages=1, wait=1):
                async with client.transaction() as transaction:
                    await transaction.ack(message)
                    await transaction.send("b", message.body)
                await asyncio.sleep(0.02)

    async def scenario(client):
        await client.create_queue("b")
        await client.create_queue("a", colocate_with="b")
        await client.send_many("a", BODIES)
        worker = asyncio.create_task(transact(client))
        await asyncio.sleep(0.1)
        await create(client, repository)
        worker.cancel()

    monkeypatch.setattr(ClusterRequests, "call", slow)
    monkeypatch.setattr(ops, "BACKUP_CAPTURES_MAX", 1)
    run(cluster, scenario)
    first, second = in_new_cluster(repository, both)
    assert first
    assert second
    assert second + first == BODIES
