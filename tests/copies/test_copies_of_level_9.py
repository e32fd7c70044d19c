"""A cluster at feature level 9 is copied whole to another, and to one at level 8 with the rules of that level."""

import asyncio

import pytest
from support.backup_world import back_up, drain, new_repository, run
from support.server_world import ServerCluster
from support.standby_world import SHORT_LOGS, Site, Sites, following

from raftq.copies.backup.restore import restore

OUTLASTS_A_NACK = [(8, []), (9, [b"redriven"])]


async def redrive_behind_the_floor(client):
    await client.create_queue("q", retain="log", partitions=1)
    await client.send("q", b"redriven")
    await client.nack(await client.receive("q", wait=5), reject=True)
    await client.trim("q", before=1)
    await client.redrive("q")


async def left_after_a_nack(client):
    (message,) = await client.receive("q", wait=5)
    await message.nack()
    return await drain(client, "q")


@pytest.mark.parametrize(("level", "left"), OUTLASTS_A_NACK)
def test_a_backup_is_restored(level, left):
    repository = new_repository()
    with ServerCluster("n1") as world:
        run(world, redrive_behind_the_floor)
        back_up(world, repository)

    async def restored(client):
        await restore(client, repository, repository.manifest())
        return await left_after_a_nack(client)

    with ServerCluster("n1", seed=9, max_feature_level=level) as world:
        assert run(world, restored) == left


@pytest.mark.parametrize(("level", "left"), OUTLASTS_A_NACK)
def test_a_standby_is_promoted(level, left):
    async def scenario(east, west):
        await redrive_behind_the_floor(east)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await west.cluster.promote("q")
        assert (await west.status())["feature_level"] == level
        return await left_after_a_nack(west)

    with Sites() as sites:
        sites.east.config = {"max_feature_level": level}  # The next site takes it.
        sites.west = Site(sites.east, ["v1"], seed=1, groups=1, tuning=SHORT_LOGS)
        assert sites.run(scenario) == left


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


@pytest.mark.parametrize("level", [8, 9])
def test_a_restore_ends_a_hold_that_is_a_subscription(level):
    repository = new_repository()
    with ServerCluster("n1") as world:
        run(world, hold_by_subscription)
        back_up(world, repository)

    async def restored(client):
        await restore(client, repository, repository.manifest())
        return await subscriptions_of_copy(client)

    with ServerCluster("n1", seed=9, max_feature_level=level) as world:
        assert run(world, restored) == ["default"]


@pytest.mark.parametrize(("level", "left"), [(8, ["default", OLD_HOLD]), (9, ["default"])])
def test_a_promotion_ends_a_hold_that_is_a_subscription(level, left):
    async def scenario(east, west):
        await hold_by_subscription(east)
        async with following(east, west) as mirror:
            await mirror.caught_up()
            await west.cluster.promote("q")
        return await subscriptions_of_copy(west)

    with Sites() as sites:
        sites.east.config = {"max_feature_level": level}
        sites.west = Site(sites.east, ["v1"], seed=1, groups=1, tuning=SHORT_LOGS)
        assert sites.run(scenario) == left
