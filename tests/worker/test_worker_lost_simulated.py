"""A handler on the worker's own loop learns of a lost message, in a simulated process that is frozen."""

import asyncio

import pytest
from support.server_world import CLIENT_PORT, ServerCluster
from support.waiting import until_async

import raftq
from raftq.sim.environment.hardware import Hardware

pytestmark = pytest.mark.simulation


def test_a_frozen_workers_coroutine_is_cancelled_and_its_message_runs_again():
    events = []

    async def handle(message):
        if message.delivery_count > 1:
            events.append("again")
            return
        try:
            async with message.cancel_if_lost():
                await asyncio.sleep(2.5)  # This outlasts the first visibility timeout.
                events.append("extended")
                await asyncio.Event().wait()
        except raftq.StaleReceipt:
            events.append("lost")

    async def work():
        await raftq.Worker(handle, "jobs", url=f"raftq://n1:{CLIENT_PORT}").serve()

    async def scenario(client):
        await client.create_queue("jobs", visibility_timeout=2)
        await client.send("jobs", b"x")
        machine = Hardware(world.loop, world.fabric, "worker", seed=1)
        process, _ = machine.start()
        process.spawn(work())
        assert await until_async(lambda: events) == ["extended"]
        machine.pause()
        await until_async(lambda: client.describe_queue("jobs"), holds=lambda queue: not queue.in_flight)
        machine.resume()
        await until_async(lambda: "again" in events)
        assert events == ["extended", "lost", "again"]

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)
