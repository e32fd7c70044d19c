"""A worker's dispatcher on a federation, in the simulator."""

import asyncio
from contextlib import asynccontextmanager

from federation_world import bodies, numbered, simulate, simulated, until

from raftq.federation.message import FederatedMessage
from raftq.federation.polled import WorkerClient
from raftq.worker.dispatch import DispatchOptions, JobDispatcher, WorkerStats
from raftq.worker.handlers import HandlerRunner
from raftq.worker.shutdown import ShutdownDeadline


@asynccontextmanager
async def working(world, handler, slots):
    outside, stats = world._environment("app")[1], WorkerStats()
    async with WorkerClient(world.url("home"), FederatedMessage, outside=outside) as client:
        policy = DispatchOptions(slots, 0.0, 1.0, None)
        consumers, runner = [client.polled_consumer("q")], HandlerRunner(handler, slots)
        dispatcher = JobDispatcher(consumers, runner, policy, stats, ShutdownDeadline(5))
        running = asyncio.create_task(dispatcher.run())
        yield stats
        dispatcher.stop()
        await running


@simulated
async def test_a_long_job_survives_a_move_and_the_rest_follow(world, client):
    await client.create_queue("q", clusters=["a"], visibility_timeout=3)
    started = []

    async def handle(message):
        started.append(message)
        await asyncio.sleep(10 if message.body == b"0" else 0.2)

    await client.send_many("q", numbered(20))
    async with working(world, handle, 2) as stats:
        await until(lambda: len(started) > 2)
        await client.move_queue("q", "b")
        await until(lambda: stats.succeeded == 20)
    assert sorted(bodies(started), key=int) == numbered(20)
    assert (started[0].cluster, started[-1].cluster) == ("a", "b")
    assert (await client.describe_queue("q")).depth == 0


def test_parts_take_turns_and_a_lost_one_stalls_nothing():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(20))
        seen = []

        async def handle(message):
            seen.append(message)
            await asyncio.sleep(0.1)

        async with working(world, handle, 1):
            await until(lambda: len(seen) >= 6)
            assert {each.cluster for each in seen} == {"a", "b"}
            world.power_loss("a")
            await until(lambda: sum(each.cluster == "b" for each in seen) == 10)
            world.start("a")
            await until(lambda: len(set(bodies(seen))) == 20)

    simulate(scenario, members="ab")
