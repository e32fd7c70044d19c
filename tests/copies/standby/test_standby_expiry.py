"""Copies of a queue with `expires_after` keep the option, and their time starts when they go into service."""

import asyncio

import pytest
from support.backup_world import new_repository
from support.standby_world import Sites, following, sync

from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore

EXPIRES = 20


@pytest.fixture
def sites():
    with Sites() as sites:
        yield sites


async def names(client):
    return [queue.name for queue in await client.list_queues()]


async def by_restore(east, west):
    repository = new_repository()
    await create(east, repository)
    await asyncio.sleep(2.8 * EXPIRES)
    await restore(west, repository, repository.manifest())


async def by_promotion(east, west):
    await sync(east, west)
    await asyncio.sleep(2.8 * EXPIRES)
    assert await names(west) == ["q"]
    await west.cluster.promote("*")


@pytest.mark.parametrize("bring_back", [by_restore, by_promotion])
def test_a_copy_gets_its_whole_time_once_it_is_in_service(sites, bring_back):
    async def scenario(east, west):
        await east.create_queue("q", partitions=2, expires_after=EXPIRES)
        await east.send("q", b"kept")
        await bring_back(east, west)
        assert await names(east) == []
        await asyncio.sleep(EXPIRES - 2)
        assert await names(west) == ["q"]
        assert (await west.describe_queue("q")).depth == 1
        await asyncio.sleep(EXPIRES)
        assert await names(west) == []

    sites.run(scenario)


def test_a_mirror_keeps_no_queue_alive_and_deletes_its_standby(sites):
    async def scenario(east, west):
        await east.create_queue("q", expires_after=EXPIRES)
        await east.create_queue("lasting")
        async with following(east, west):
            for _ in range(EXPIRES // 2):
                await east.send("q", b"copied")
                await asyncio.sleep(1)
            assert sorted(await names(west)) == ["lasting", "q"]
            await asyncio.sleep(2 * EXPIRES)
            assert await names(east) == await names(west) == ["lasting"]

    sites.run(scenario)
