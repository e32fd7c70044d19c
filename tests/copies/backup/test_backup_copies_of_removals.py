"""Moves, backups and standbys of a log from which messages were removed."""

import asyncio
from contextlib import nullcontext

import pytest
from split_replicas import shown_as_split
from support.backup_world import drain, new_repository
from support.kept_files import TUNING, kept_paths
from support.promotion_world import sync_without_commit
from support.server_moves import groups_of, move
from support.server_world import ServerCluster
from support.standby_world import Sites, following, numbered, roll_back, sync

from raftq.base.endings import KEY_DELETED
from raftq.base.limits import FEATURE_LEVEL
from raftq.broker.queue.commands.retention_commands import encode_remove_messages
from raftq.broker.queue.moving import state_stream
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import QueueExists

KEYS = [b"a", b"b", b"a", b"c"]
BODIES = [b"first of a", b"only b", b"second of a", b"only c"]


def partition_in(site, name="log"):
    """The group and the state of the queue's only partition, on a site of one node."""
    [node] = site.nodes.values()
    queue = node.host.groups[0].machine.queue_by_name(name)
    group = node.host.groups[queue.groups[0]]
    [partition] = group.machine.partitions_of(queue.queue)
    return group, partition


async def remove(site, *offsets):
    """Remove messages whatever their keys are."""
    group, partition = partition_in(site)
    ranges = [(offset, offset + 1) for offset in offsets]
    removal = encode_remove_messages(partition.queue, 0, partition.arrival, KEY_DELETED, ranges=ranges)
    group.propose(removal, b"", lambda *_: None)
    await asyncio.sleep(0.2)


async def fill(client, **options):
    await client.create_queue("log", retain="log", index_keys=True, partitions=1, **options)
    await client.send_many("log", BODIES, keys=KEYS)


async def check_a_is_removed(site, client):
    _, partition = partition_in(site)
    assert list(partition.bounds.removed.covered(0, len(BODIES))) == [(0, 1), (2, 3)]
    assert partition.is_opted_in
    assert await drain(client, "log") == [b"only b", b"only c"]


@pytest.fixture
def sites():
    with Sites(groups=(1, 1), tuning=TUNING) as sites:
        yield sites


def test_a_move_keeps_the_removals():
    async def scenario(client):
        await fill(client)
        await client.delete_key("log", b"a")
        [source] = await groups_of(client, "log")
        await move(client, "log", group=3 - source)
        await check_a_is_removed(world, client)

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)


def test_a_restore_keeps_the_removals_also_of_a_message_that_was_in_flight(sites):
    async def scenario(east, west):
        repository = new_repository()
        await fill(east)
        await east.receive("log", max_messages=1, wait=5)
        await east.delete_key("log", b"a")
        await restore(west, repository, await create(east, repository))
        await check_a_is_removed(sites.west, west)

    sites.run(scenario)


def test_a_removal_alone_reaches_a_running_standby(sites):
    async def scenario(east, west):
        await fill(east)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await east.delete_key("log", b"a")
            await mirror.caught_up()
        await west.cluster.promote("log")
        await check_a_is_removed(sites.west, west)

    sites.run(scenario)


async def churn(client, rounds=40):
    for _ in range(rounds):
        await client.send("jobs", bytes(8_000))
        await client.ack(await client.receive("jobs", wait=5))
    await asyncio.sleep(5)


def is_on_disk(site, body):
    disk = site.machines[site.names[0]].disk
    return any(body in disk.contents(path) for path in disk.paths())


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_standby_frees_a_removed_message_only_once_the_removal_is_committed(sites, is_committed):
    secret = b"secret " * 1_000

    async def scenario(east, west):
        await fill(east, audit_retention=0, compression="none")
        await east.send("log", secret, key=b"d")
        await sync(east, west)
        await east.delete_key("log", b"d")
        await (sync if is_committed else sync_without_commit)(east, west)
        await west.create_queue("jobs", audit_retention=0, compression="none")
        await churn(west)
        assert kept_paths(sites.west.machines["w1"].disk)
        assert is_on_disk(sites.west, secret) != is_committed
        await west.cluster.promote("log")
        assert await drain(west, "log") == (BODIES if is_committed else [*BODIES, secret])
        assert not partition_in(sites.west)[1].bounds.lost

    sites.run(scenario)


@pytest.mark.parametrize(("before", "after"), [((), (0,)), ((0,), ()), ((), (2,)), ((2,), ()), ((0,), (0,))])
def test_a_standby_takes_a_batch_and_its_singles_as_equal(sites, before, after):
    """Each of the primary's two leaders has these singles, or without any the whole batch."""

    def leader_with(singles):
        log = partition_in(sites.east)[0].log
        return shown_as_split(singles, only=log) if singles else nullcontext()

    async def scenario(east, west):
        [live] = {*before, *after}
        await fill(east)
        await remove(sites.east, *(offset for offset in range(4) if offset != live))
        with leader_with(before):
            await sync(east, west)
        with leader_with(after):
            await sync(east, west)
        await west.cluster.promote("log")
        assert await drain(west, "log") == [BODIES[live]]

    sites.run(scenario)


@pytest.mark.parametrize("live", [0, 2])
def test_a_single_of_another_batch_at_a_reused_offset_is_a_divergence(sites, live):
    async def create_log(east, _):
        await east.create_queue("log", retain="log", index_keys=True, partitions=1)

    async def send_and_sync(east, west):
        await east.send_many("log", BODIES, keys=KEYS)
        await sync(east, west)

    async def reuse_offsets(east, west):
        await east.send_many("log", numbered(4), keys=KEYS)
        await remove(sites.east, *(offset for offset in range(4) if offset != live))
        with (
            shown_as_split((live,), only=partition_in(sites.east)[0].log),
            pytest.raises(QueueExists, match="has lost messages"),
        ):
            await sync(east, west)

    roll_back(sites, create_log, send_and_sync)
    sites.run(reuse_offsets)


def test_a_standby_leaves_out_only_the_queue_whose_state_its_cluster_cannot_load(sites, monkeypatch):
    future = FEATURE_LEVEL + 1
    monkeypatch.setattr(state_stream, "level_for", lambda partition: future if partition.is_opted_in else 1)

    async def scenario(east, west):
        await fill(east)
        await east.create_queue("other")
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await east.delete_key("log", b"a")
            await east.send("log", b"later", key=b"d")
            await east.send("other", b"followed")
            await asyncio.sleep(10)
            assert f"needs feature level {future}" in mirror.progress.queues["log"].problem
        await west.cluster.promote("*")
        assert await drain(west, "other") == [b"followed"]
        assert await drain(west, "log") == BODIES

    sites.run(scenario)


def test_incremental_backups_of_a_log_follow_its_retained_messages(sites):
    """One message of each batch stays, the first or a later one."""

    async def scenario(east, west):
        repository, retained = new_repository(), []
        await fill(east, audit_retention=0, compression="none")
        await east.create_queue("jobs", audit_retention=0, compression="none")
        for number in range(6):
            bodies = [b"%02d" % position * 1_000 for position in range(30)]
            receipts = await east.send_many("log", bodies, keys=numbered(30, 100 * number))
            await create(east, repository)
            retained.append(bodies[number % 2])
            offsets = [each.offset for each in receipts]
            del offsets[number % 2]
            await remove(sites.east, *offsets)
        await churn(east)
        manifest = await create(east, repository)
        [saved] = next(each for each in manifest.queues if each.name == "log").partitions
        # The last piece stays whole, because the next backup continues after it.
        assert sum(piece.size for piece in saved.pieces[:-1]) < 5 * 3_000
        await restore(west, repository, manifest)
        assert await drain(west, "log") == BODIES + retained

    sites.run(scenario)


@pytest.mark.soak
def test_the_backups_and_the_standby_of_a_log_with_keep_last_level_off(sites):
    """Each batch has one key that is rarely written again, so no batch dies as a whole for a while."""
    repository, backup_sizes, standby_sizes, newest = new_repository(), [], [], {}

    async def scenario(east, west):
        options = {"audit_retention": 0, "compression": "none", "partitions": 1}
        await east.create_queue("log", index_keys=True, keep_last=1, **options)
        for number in range(160):
            keys = [*numbered(15), b"rare %d" % (number % 40), *numbered(15)]
            bodies = [b"%d %d" % (number, position) + bytes(500) for position in range(len(keys))]
            await east.send_many("log", bodies, keys=keys)
            await east.ack(await east.receive("log", max_messages=100, wait=5))
            newest.update(zip(keys, bodies, strict=True))
            await asyncio.sleep(1)
            if number % 4 == 3:
                await sync(east, west)
                manifest = await create(east, repository)
                backup_sizes.append(sum(len(repository.get(each)) for each in manifest.objects()))
                disk = sites.west.machines["w1"].disk
                paths = [path for path in disk.paths() if "group-1" in path]
                standby_sizes.append(sum(len(disk.contents(path)) for path in paths))
        await west.cluster.promote("log")
        await east.delete_queue("log", force=True)
        await restore(east, repository, manifest)
        for client in east, west:
            read = {each.key: each.body async for each in client.reader("log", follow=False)}
            assert read == newest

    sites.run(scenario)
    for sizes in backup_sizes, standby_sizes:
        assert max(sizes[-10:]) < 1.3 * max(sizes[10:20])
