"""Moves, backups, standbys and readers of a group that has kept files and folded state."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from support.backup_world import new_repository
from support.kept_copies import check_unharmed, churn, groups
from support.kept_files import EVENTS, TUNING, age, check_all_is_there, find
from support.server_moves import cancel, finished, groups_of, held_at_fence, start_move
from support.server_world import ServerCluster
from support.standby_world import Sites, sync

from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.errors import Corrupted
from raftq.log.host.snapshots.truncation import Truncator


@pytest.fixture
def sites():
    with Sites(groups=(1, 1), tuning=TUNING) as sites:
        sites.run(age, sites.east)
        sites.east.run(5)
        assert groups(sites.east)[0].log.kept.stored_bytes
        yield sites
        check_unharmed(sites.east)
        check_unharmed(sites.west)


def test_a_backup_levels_off_although_each_piece_has_a_dead_letter(sites):
    async def scenario(east, west):
        repository, sizes = new_repository(), []
        for _ in range(6):
            await east.send("jobs", b"bad")
            await east.nack(await east.receive("jobs", wait=5), reject=True)
            await churn(east, 30)
            manifest = await create(east, repository)
            sizes.append(sum(len(repository.get(each)) for each in manifest.objects()))
            await asyncio.sleep(5)
        assert max(sizes[3:]) < 1.2 * max(sizes[:3])
        await restore(west, repository, manifest)
        assert [each.body for each in await west.dead_letters("jobs")] == [b"old", *[b"bad"] * 6]
        assert [each.body async for each in west.reader("events", follow=False)] == EVENTS

    sites.run(scenario)


def test_a_standby_levels_off_and_is_promoted(sites):
    async def follow(east, west):
        for _ in range(2):
            await churn(east, 20)
            await sync(east, west)
            await asyncio.sleep(5)

    disk, sizes = sites.west.machines["w1"].disk, []
    for _ in range(12):
        sites.run(follow)
        sizes.append(sum(len(disk.contents(each)) for each in disk.paths() if "group-1" in each))
    # The size rises and falls with compaction, for several rounds at a time, so only its low points show a trend.
    assert min(sizes[3:]) < 1.3 * min(sizes[:3])
    assert groups(sites.west)[0].log.kept.stored_bytes
    check_unharmed(sites.west)
    for name in "jobs", "events":
        sites.run(lambda west, name=name: west.cluster.promote(name), sites.west)
    sites.run(check_all_is_there, sites.west)


def test_a_partition_moves_away_and_back():
    async def scenario(client):
        await age(client)
        for _ in range(2):
            await asyncio.sleep(5)
            for name in "jobs", "events":
                group = (await client.describe_queue(name)).partitions[0].group
                await client.cluster.move_partition(name, 0, 3 - group)
            await churn(client)
        await asyncio.sleep(5)
        await check_all_is_there(client)

    with ServerCluster("n1", groups=2, tuning=TUNING) as world:
        world.carry_out(scenario)
        assert all(each.machine.passing for each in groups(world))
        check_unharmed(world)


@pytest.mark.parametrize("log_entries", [1, TUNING.log_entries], ids=["passed", "in the log"])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_compaction_that_outlasts_a_move_keeps_audit_retention(is_cancelled, log_entries, monkeypatch):
    propose, moving = Truncator.propose, []

    def slowly(*arguments, **options):
        """After listing the partitions, a pass waits for the end of the move."""
        while moving:
            yield 0
        yield from propose(*arguments, **options)

    async def scenario(client):
        await client.create_queue("audited", partitions=1, dedup_window="1h")
        for number in range(20):
            await client.send("audited", bytes(16_000), dedup_id=str(number // 2))
        await client.nack(await client.receive("audited", max_messages=1, wait=5), reject=True)
        await client.ack(await client.receive("audited", max_messages=20, wait=5))
        [source] = await groups_of(client, "audited")
        await client.create_queue("jobs", partitions=1, audit_retention=0)
        if await groups_of(client, "jobs") != [group := source if is_cancelled else 3 - source]:
            await client.cluster.move_partition("jobs", 0, group)
        with held_at_fence() as hold:
            move = await start_move(client, "audited", group=3 - source)
            await hold.fenced()
            moving.append(move)
            await churn(client)
            if is_cancelled:
                await cancel(client, move)
        await finished(client, move)
        assert await groups_of(client, "audited") == [group]
        moving.clear()
        await asyncio.sleep(5)
        reader = client.reader("audited", start=0, follow=False, skip_duplicates=False)
        assert [each.duplicate async for each in reader] == [False, True] * 10

    monkeypatch.setattr(Truncator, "propose", slowly)
    with ServerCluster("n1", groups=2, tuning=replace(TUNING, log_entries=log_entries)) as world:
        world.carry_out(scenario)


def test_a_backup_fails_without_a_good_copy_and_the_group_goes_on(sites):
    disk = sites.east.machines["e1"].disk
    disk.flip_bit(*(place := find(disk, EVENTS[3])))
    with pytest.raises(Corrupted, match=r"offset 3 .* no reachable replica has a good copy"):
        sites.run(lambda east: create(east, new_repository()), sites.east)
    assert groups(sites.east)[0].leading
    disk.flip_bit(*place)


async def backed_up(client):
    repository = new_repository()
    manifest = await create(client, repository)
    assert any(EVENTS[0] in repository.get(each) for each in manifest.objects())


async def read_by_time(client):
    reader = client.reader("events", start=datetime.fromtimestamp(1, UTC), follow=False)
    assert [each.body async for each in reader] == EVENTS


async def listed(client):
    assert [each.body for each in await client.dead_letters("jobs")] == [b"old"]


async def delivered(client):
    await client.redrive("jobs")
    assert [each.body for each in await client.receive("jobs", wait=45)] == [b"old"]


def test_every_reader_gets_past_damage_on_the_leader():
    readers = {backed_up: EVENTS[0], read_by_time: EVENTS[0], listed: b"old", delivered: b"old"}
    with ServerCluster(groups=1, tuning=TUNING) as world:
        world.carry_out(age)
        for read, body in readers.items():
            world.run(5)
            name = world.leader(1)
            disk, log = world.machines[name].disk, world.group(name, 1).log
            known = log.damage
            disk.flip_bit(*find(disk, body))
            world.carry_out(read)
            assert log.damage != known
        assert not world.failures


def test_a_continued_backup_keeps_settled_messages_within_their_audit_retention(sites):
    async def scenario(east, west):
        repository = new_repository()
        await east.create_queue("audited")
        await east.send("audited", b"bad")
        await east.nack(await east.receive("audited", wait=5), reject=True)
        for _ in range(2):
            for _ in range(3):
                await east.send("audited", b"done")
                await east.ack(await east.receive("audited", wait=5))
            await churn(east, 30)
            await asyncio.sleep(5)
            manifest = await create(east, repository)
        [partition] = groups(sites.east)[0].machine.partitions_of((await east.get_queue("audited")).id)
        assert partition.bounds.folded
        await restore(west, repository, manifest)
        assert len([each async for each in west.reader("audited", follow=False)]) == 7

    sites.run(scenario)
