"""A cluster is copied whole between the live feature levels, in both directions."""

import asyncio
from contextlib import contextmanager, nullcontext

import pytest
from support.backup_world import back_up, drain, new_repository, run
from support.server_world import ServerCluster
from support.standby_world import SHORT_LOGS, Site, Sites, following, states, sync

from raftq.copies.backup.restore import restore
from raftq.errors import QueueExists

BOTH_DIRECTIONS = pytest.mark.parametrize(("source", "target"), [(9, 10), (10, 9)])


@contextmanager
def sites_at(source, target):
    with Sites() as sites:
        world = sites.east
        for side, name, level in ("east", "u1", source), ("west", "v1", target):
            world.config = {"max_feature_level": level}  # The next site takes it.
            setattr(sites, side, Site(world, [name], seed=level, groups=1, tuning=SHORT_LOGS))
        yield sites


async def redrive_behind_the_floor(client):
    await client.create_queue("q", retain="log", partitions=1)
    await client.send("q", b"redriven")
    await client.nack(await client.receive("q", wait=5), reject=True)
    await client.trim("q", before=1)
    await client.redrive("q")


async def left_after_a_nack(client):
    (message,) = await client.receive("q", wait=5)
    await message.nack()
    await asyncio.sleep(1)  # The backoff.
    return await drain(client, "q")


@BOTH_DIRECTIONS
def test_a_backup_is_restored(source, target):
    repository = new_repository()
    with ServerCluster("n1", max_feature_level=source) as world:
        run(world, redrive_behind_the_floor)
        back_up(world, repository)

    async def restored(client):
        await restore(client, repository, repository.manifest())
        return await left_after_a_nack(client)

    with ServerCluster("n1", seed=9, max_feature_level=target) as world:
        assert run(world, restored) == [b"redriven"]


@BOTH_DIRECTIONS
def test_a_standby_is_promoted(source, target):
    async def scenario(east, west):
        await redrive_behind_the_floor(east)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await west.cluster.promote("q")
        assert [(await each.status())["feature_level"] for each in (east, west)] == [source, target]
        return await left_after_a_nack(west)

    with sites_at(source, target) as sites:
        assert sites.run(scenario) == [b"redriven"]


@pytest.mark.parametrize(("source", "target"), [(9, 10), (10, 9), (9, 9)])
@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_standby_without_a_mark_follows_a_deletion_only_while_the_primary_has_run(source, target, has_restarted):
    async def before(east, west):
        for name in "q", "deleted":
            await east.create_queue(name)
        await sync(east, west)
        assert not any("mark" in row for row in await west.cluster.standbys())

    async def after(east, west):
        await east.delete_queue("deleted")
        with pytest.raises(QueueExists, match="cannot prove") if has_restarted else nullcontext():
            await sync(east, west)
        assert ("deleted" in await states(west)) == has_restarted

    with sites_at(source, target) as sites:
        sites.east.run(2)
        sites.run(before)
        if has_restarted:
            sites.east.kill("u1")
            sites.east.start()
        sites.run(after)


OLD_HOLD = "raftq-mirror-0123456789abcdef-0"


async def hold_by_subscription(client):
    await client.create_queue("q")
    await client.subscribe("q", OLD_HOLD)
    await client.send("q", b"held")
    await drain(client, "q")
    await client.send("q", b"waiting")


async def subscriptions_of_copy(client):
    assert await drain(client, "q") == [b"waiting"]
    await asyncio.sleep(60)
    return sorted((await client.describe_queue("q")).subscriptions)


@BOTH_DIRECTIONS
def test_a_restore_ends_a_hold_that_is_a_subscription(source, target):
    repository = new_repository()
    with ServerCluster("n1", max_feature_level=source) as world:
        run(world, hold_by_subscription)
        back_up(world, repository)

    async def restored(client):
        await restore(client, repository, repository.manifest())
        return await subscriptions_of_copy(client)

    with ServerCluster("n1", seed=9, max_feature_level=target) as world:
        assert run(world, restored) == ["default"]


@BOTH_DIRECTIONS
def test_a_promotion_ends_a_hold_that_is_a_subscription(source, target):
    async def scenario(east, west):
        await hold_by_subscription(east)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await west.cluster.promote("q")
        return await subscriptions_of_copy(west)

    with sites_at(source, target) as sites:
        assert sites.run(scenario) == ["default"]
