"""Copies keep the messages that a log has spared, and a log that has no subscription."""

import asyncio

import pytest
from support.backup_world import back_up, drain, new_repository, run
from support.server_world import ServerCluster
from support.standby_world import SHORT_LOGS, Site, Sites, following

from raftq.copies.backup.restore import restore

BODIES = [b"in flight", b"ready", b"also ready"]


def restored(before, after, level):
    repository = new_repository()
    with ServerCluster("n1") as world:
        run(world, before)
        back_up(world, repository)

    async def scenario(client):
        await restore(client, repository, repository.manifest())
        return await after(client)

    with ServerCluster("n1", seed=9, max_feature_level=level) as world:
        return run(world, scenario)


def promoted(before, after, level):
    async def scenario(east, west):
        await before(east)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await west.cluster.promote("q")
        return await after(west)

    with Sites() as sites:
        sites.east.config = {"max_feature_level": level}  # The next site takes it.
        sites.west = Site(sites.east, ["v1"], seed=level, groups=1, tuning=SHORT_LOGS)
        return sites.run(scenario)


@pytest.mark.parametrize("level", [9, 10])
@pytest.mark.parametrize("copied", [restored, promoted])
def test_spared_messages_are_copied(copied, level):
    async def before(client):
        await client.create_queue("q", retain_seconds=3, partitions=1, audit_retention=0)
        await client.send_many("q", BODIES)
        await client.lease("q", visibility_timeout=3_600)
        await asyncio.sleep(60)

    async def after(client):
        await asyncio.sleep(60)
        if level == 10:
            await client.nack(await client.receive("q", max_messages=10), delay=0)
            await asyncio.sleep(5)
        return await drain(client, "q")

    assert sorted(copied(before, after, level)) == sorted(BODIES)


@pytest.mark.parametrize("level", [9, 10])
@pytest.mark.parametrize("copied", [restored, promoted])
def test_a_log_without_subscriptions_is_copied(copied, level):
    async def before(client):
        await client.create_queue("q", retain="log", partitions=2, ordering="key")
        await client.unsubscribe("q", "default")
        await client.send_many("q", BODIES, keys=BODIES)

    async def after(client):
        assert list((await client.describe_queue("q")).subscriptions) == (["raftq-stand-in"] if level == 9 else [])
        await client.subscribe("q", "default")
        await asyncio.sleep(60)
        assert list((await client.describe_queue("q")).subscriptions) == ["default"]
        return await drain(client, "q")

    assert sorted(copied(before, after, level)) == sorted(BODIES)
