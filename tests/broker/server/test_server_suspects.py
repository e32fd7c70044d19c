"""Consumers that crash, hang or lose the cluster, against simulated nodes."""

import asyncio
from collections import Counter

import pytest
from support.server_world import CLIENT_PORT, NAMES, ServerCluster

from raftq import AsyncClient
from raftq.broker.queue.machine import QueueMachine
from raftq.sim.environment.hardware import Hardware

URL = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in NAMES)
JOBS = [b"%d" % number for number in range(40)]
POISON = b"17"


@pytest.fixture
def world():
    with ServerCluster(groups=2) as world:
        for group in (1, 2):
            machine = world.group(world.leader(group), group).machine
            world.until(lambda machine=machine: machine.level >= 2)
        world.worker = Hardware(world.loop, world.fabric, "worker", seed=1)
        yield world


def fill(world, **options):
    async def scenario(client):
        await client.create_queue("jobs", visibility_timeout=2.0, **options)
        await client.send_many("jobs", JOBS, keys=[job[-1:] for job in JOBS])

    world.carry_out(scenario)


def start_worker(world, handle, tasks=1, **options):
    process, environment = world.worker.start()

    async def consume(consumer):
        async for message in consumer:
            await handle(message)

    async def work():
        client = AsyncClient(URL, outside=environment, timeout=3)
        async with client.consumer("jobs", **options) as consumer:
            await asyncio.gather(*(consume(consumer) for _ in range(tasks)))

    return process.spawn(work())


def assert_drained(world, dead):
    async def scenario(client):
        assert (await client.describe_queue("jobs")).depth == 0
        assert [letter.body for letter in await client.dead_letters("jobs")] == dead

    world.carry_out(scenario)


def assert_snapshots_round_trip(world):
    for group in (1, 2):
        machine, copy = world.group("n1", group).machine, QueueMachine()
        copy.restore(machine.snapshot())
        assert copy.digest() == machine.digest()


@pytest.mark.soak_cases("kill-8-100-options3")
@pytest.mark.parametrize(
    ("fault", "tasks", "prefetch", "options"),
    [
        ("kill", 1, None, {"delivery_limit": 2}),
        ("kill", 1, 100, {"delivery_limit": 1, "partitions": 8}),
        ("kill", 1, 100, {"delivery_limit": 3, "partitions": 4, "ordering": "key"}),
        ("kill", 8, 100, {"delivery_limit": 2, "partitions": 4}),
        ("hang", 1, 100, {"delivery_limit": 2, "partitions": 4}),
        ("hang", 8, None, {"delivery_limit": 1}),
    ],
)
def test_only_the_job_at_fault_becomes_a_dead_letter(world, fault, tasks, prefetch, options):
    fill(world, **options)
    runs = Counter()

    async def handle(message):
        runs[message.body] += 1
        if message.body == POISON or tasks > 1:
            await asyncio.sleep(0.05)
        await message.ack()

    for attempt in range(options["delivery_limit"] + 1):
        if not world.worker.is_up:
            start_worker(world, handle, tasks, prefetch=prefetch)
        world.until(lambda attempt=attempt: runs[POISON] > attempt)
        assert_snapshots_round_trip(world)
        if fault == "kill":
            world.worker.kill()
            world.run(1.5)
        else:
            world.worker.pause()
            world.run(3)
            world.worker.resume()
    if not world.worker.is_up:
        start_worker(world, handle, tasks, prefetch=prefetch)
    world.run(4)
    assert_drained(world, dead=[POISON])
    assert runs.pop(POISON) == options["delivery_limit"] + 1
    assert len(runs) == len(JOBS) - 1


def test_a_consumer_that_acknowledges_in_batches_gets_its_suspects(world):
    fill(world, delivery_limit=1)
    start_worker(world, lambda _: asyncio.sleep(60), prefetch=100)
    world.run(1)
    world.worker.kill()

    async def scenario(client):
        async with client.consumer("jobs") as consumer:
            await client.ack([await anext(consumer) for _ in JOBS])

    world.carry_out(scenario, seconds=10)
    assert_drained(world, dead=[])


@pytest.mark.parametrize("reconnect", [True, False])
def test_reconnect_waits_through_an_outage(world, reconnect, caplog):
    fill(world, partitions=2)
    done = set()

    async def handle(message):
        await asyncio.sleep(0.02)
        if message.delivery_count == 1 and int(message.body) % 2:
            await message.nack()
        else:
            done.add(message.body)
            await message.ack()

    worker = start_worker(world, handle, reconnect=reconnect)
    world.until(lambda: len(done) == 10)
    for name in NAMES:
        world.kill(name)
    world.run(15)
    if not reconnect:
        assert worker.exception().retriable
        return
    assert "queue 'jobs' is unavailable" in caplog.text
    world.start()
    world.until(lambda: done == set(JOBS), 30)
    world.run(3)
    assert_drained(world, dead=[])
