"""Random client calls give the same results on a queue that keeps moving as on one that stays."""

import asyncio
from random import Random

import pytest
from support.server_moves import cancel, finished, start_move
from support.server_twins import CALLS, PARTITIONS, Twin
from support.server_world import ServerCluster

from raftq import AsyncClient

STEPS = 150


async def keep_moving(client, random, phases):
    while True:
        number = await start_move(client, "moving", random.randrange(PARTITIONS))
        if random.random() < 0.25:
            await asyncio.sleep(random.random() / 50)
            await cancel(client, number)
        phases.append((await finished(client, number))["phase"])


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 20))
def test_a_moving_queue_behaves_like_its_twin(seed):
    async def play(name, calls):
        async with AsyncClient("n1:70,n2:70,n3:70", outside=world.client_environment) as client:
            twin = Twin(client, name, seed)
            await twin.open()
            opened.set()
            return [await each(twin) for each in calls]

    async def scenario(client):
        random, phases = Random(seed), []
        calls = [*random.choices(CALLS, k=STEPS), Twin.status]
        expected = await play("staying", calls)
        opened.clear()
        async with asyncio.TaskGroup() as tasks:
            playing = tasks.create_task(play("moving", calls))
            await opened.wait()
            mover = tasks.create_task(keep_moving(client, random, phases))
            results = await playing
            mover.cancel()
        for step, (each, result, wanted) in enumerate(zip(calls, results, expected, strict=True)):
            assert result == wanted, (step, each.__name__)
        assert phases.count("switched") >= 2

    opened = asyncio.Event()
    with ServerCluster(seed=seed) as world:
        world.carry_out(scenario)
        assert world.failures == []
