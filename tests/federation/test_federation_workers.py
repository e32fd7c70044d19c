"""A worker's dispatcher on a federation, in the simulator."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from federation_world import bodies, numbered, simulate, simulated, until

from raftq.federation.internal.worker_client import WorkerClient
from raftq.federation.message import FederatedMessage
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


async def consume(client, seen, seconds, **options):
    """Acknowledges as a blocking consumer does: the event loop hears of it later."""
    async with client.consumer("q", **options) as consumer:
        async for message in consumer:
            seen.append(message)
            await asyncio.sleep(seconds(message))
            message.source.settler.ack_nowait(message)


async def fill(world, part, count):
    async with world.direct(part) as direct:
        await direct.send_many("q", numbered(count))


@pytest.mark.parametrize("seconds", [0.01, 1])
@pytest.mark.parametrize("config", [{}, {"max_in_flight": 500}])
def test_a_consumers_backlog_in_one_part_does_not_starve_another(config, seconds):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], **config)
        await fill(world, "a", 1_000)
        seen = []
        consuming = asyncio.create_task(consume(client, seen, lambda _: seconds))
        await asyncio.sleep(1)
        await fill(world, "b", 3)
        await asyncio.sleep(max(8 * seconds, 2))
        assert [each.delivery_count for each in seen if each.cluster == "b"] == [1] * 3
        consuming.cancel()

    simulate(scenario, members="ab")


@pytest.mark.parametrize("options", [{"prefetch": 1}, {"max_handling_time": 1}])
def test_a_consumer_of_limited_parts_goes_on_once_it_has_room_again(options):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], max_in_flight=5)
        await fill(world, "a", 10)
        seen = []
        work = consume(client, seen, lambda _: 2 if len(seen) == 1 else 0.1, **options)
        consuming = asyncio.create_task(work)
        await asyncio.sleep(5)
        assert set(bodies(seen)) == set(numbered(10))
        consuming.cancel()

    simulate(scenario, members="ab")
