"""Results expire, in a simulated cluster whose clocks jump."""

import asyncio
from dataclasses import replace

import pytest
from support.server_world import CLIENT_PORT, SECOND, SHORT_LOGS, ServerCluster
from support.waiting import until_async

from raftq.jobs import JobNotFound, Jobs

pytestmark = pytest.mark.simulation


async def echo(value):
    return value


def test_a_result_is_forgotten_after_its_ttl_and_so_is_its_key():
    async def advance(minutes):
        for machine in world.machines.values():
            machine.clock.jump_wall(minutes * 60 * SECOND)
        await asyncio.sleep(15)  # The node looks for expired records only now and then.

    async def scenario(client):
        jobs = Jobs(f"raftq://n1:{CLIENT_PORT}", results_ttl="10m")
        job = await jobs.task(keep_result=True)(echo).aenqueue(1)
        await jobs.worker(burst=True).serve()
        await advance(minutes=9)
        assert await job.aresult() == 1
        await advance(minutes=2)
        await until_async(lambda: client.describe_queue("raftq-results"), holds=lambda log: log.key_count == 0)
        with pytest.raises(JobNotFound, match="results_ttl"):
            await job.aresult()

    with ServerCluster("n1", groups=1, tuning=replace(SHORT_LOGS, clock_confirm_us=0)) as world:
        world.carry_out(scenario)
