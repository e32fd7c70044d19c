"""Mirrors whose source or target has jumped."""

import asyncio

import pytest
from federation_interruptions import copy_of_disk
from federation_world import bodies, numbered, simulate, take_all, until
from support.backup_world import new_repository

from raftq import OffsetOutOfRange
from raftq.broker.server.replicas import floors
from raftq.copies.backup.create import create
from raftq.copies.backup.restore import restore
from raftq.federation.mirrors.queue_mirror import Mirror
from raftq.sim.operators.recovery_runbooks import offline

KINDS = [{}, {"retain": "log"}, {"retain": "log", "index_keys": True}]


async def go_back(world, host, disk):
    world.power_loss(host)
    await asyncio.sleep(1)
    world.machines[host].disk = disk
    await offline(world.machines[host], lambda environment: floors.mark_restored([environment]))
    world.start(host)


async def stored(client):
    return [message.body async for message in client.reader("q", follow=False)]


@pytest.mark.parametrize("options", KINDS)
@pytest.mark.parametrize("is_running", [False, True])
def test_a_mirror_stops_if_its_source_has_lost_what_it_copied(is_running, options):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", **options)
            await a.send_many("q", numbered(5))
            await Mirror(a, b, "q").run(once=True)
            earlier = copy_of_disk(world, "a")
            await a.send_many("q", numbered(10, 5))
            mirror = Mirror(a, b, "q")
            running = asyncio.create_task(mirror.run(once=not is_running))
            await until(lambda: mirror.stats.copied == 5)
            await go_back(world, "a", earlier)
            async with world.direct("a") as sender:
                await sender.send_many("q", numbered(102, 100))
            for attempt in [running] * is_running + [Mirror(a, b, "q").run(once=True)]:
                with pytest.raises(OffsetOutOfRange, match=r"has lost messages.*--allow-gaps"):
                    await asyncio.wait_for(attempt, 20)
            lenient = Mirror(a, b, "q", allow_gaps=True)
            await lenient.run(once=True)
            assert (lenient.stats.copied, lenient.stats.skipped) == (2, 0)
            await Mirror(a, b, "q").run(once=True)
            assert await stored(b) == numbered(10) + numbered(102, 100)

    simulate(scenario, members="ab")


@pytest.mark.parametrize("options", KINDS)
def test_a_mirror_in_the_surviving_history_goes_on_and_counts_no_jump(options):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", **options)
            await a.send_many("q", numbered(5))
            mirror = Mirror(a, b, "q")
            await mirror.run(once=True)
            first, second = copy_of_disk(world, "a"), copy_of_disk(world, "a")
            await go_back(world, "a", first)
            await mirror.run(once=True)
            # Its position is after the first jump, which the second restore loses. No copied message is lost.
            await go_back(world, "a", second)
            await a.send_many("q", numbered(7, 5))
            assert (await mirror.measure()).lag == 2
            await mirror.run(once=True)
            stats = await mirror.measure()
            assert (stats.lag, stats.copied, stats.skipped) == (0, 7, 0)
            assert await stored(b) == numbered(7)

    simulate(scenario, members="ab")


@pytest.mark.parametrize("options", KINDS)
@pytest.mark.parametrize("lost", [0, 2])
def test_a_mirror_goes_on_from_a_backup_that_was_restored_in_another_cluster(lost, options):
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b, world.direct("c") as restored:
            await a.create_queue("q", **options)
            await a.send_many("q", numbered(5))
            await Mirror(a, b, "q").run(once=True)
            repository = new_repository()
            await create(a, repository)
            await a.send_many("q", numbered(5 + lost, 5))
            await Mirror(a, b, "q").run(once=True)
            await asyncio.sleep(10)
            await restore(restored, repository, repository.manifest())
            await restored.send_many("q", numbered(102, 100))
            if lost:
                with pytest.raises(OffsetOutOfRange, match=r"has lost messages.*--allow-gaps"):
                    await Mirror(restored, b, "q").run(once=True)
            await Mirror(restored, b, "q", allow_gaps=bool(lost)).run(once=True)
            assert await stored(b) == numbered(5 + lost) + numbered(102, 100)

    simulate(scenario, members="abc")


def test_both_queues_may_begin_with_a_jump():
    async def scenario(world, _):
        for host in "ab":
            await go_back(world, host, copy_of_disk(world, host))
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q", retain="log", index_keys=True)
            await Mirror(a, b, "q").run(once=True)
            await a.send_many("q", numbered(3), keys=numbered(3))
            await Mirror(a, b, "q").run(once=True)
            assert await stored(b) == numbered(3)

    simulate(scenario, members="ab")


def test_a_target_that_has_gone_back_gets_the_rest_again_and_follows_cancellations():
    async def scenario(world, _):
        async with world.direct("a") as a, world.direct("b") as b:
            await a.create_queue("q")
            early = await a.send_many("q", numbered(2), delay=100)
            await Mirror(a, b, "q").run(once=True)
            earlier = copy_of_disk(world, "b")
            late = await a.send_many("q", numbered(4, 2), delay=100)
            await Mirror(a, b, "q").run(once=True)
            await go_back(world, "b", earlier)
            await Mirror(a, b, "q").run(once=True)
            await a.cancel("q", [early[0], late[1]])
            await Mirror(a, b, "q").run(once=True)
            await asyncio.sleep(101)
            assert bodies(await take_all(b)) == numbered(3, 1)

    simulate(scenario, members="ab")
