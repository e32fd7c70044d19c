"""Many callers of `result` at once, on simulated nodes."""

import asyncio

import pytest
from support.server_world import ServerCluster

from raftq.errors import Timeout
from raftq.jobs import Jobs, cluster_backend
from raftq.jobs.core.result_log import ResultLog


async def send(client, count):
    jobs = Jobs()

    @jobs.task(name="double", keep_result=True)
    def double(number):
        return 2 * number

    backend = cluster_backend.ClusterJobs(client, jobs.settings, jobs._tasks)
    return await backend.send_many([double._outgoing((number,), {}) for number in range(count)])


def test_jobs_that_end_together_read_their_results_in_turn(monkeypatch):
    reading, counts, read = set(), [], ResultLog.read

    async def counted(log, key):
        reading.add(key)
        counts.append(len(reading))
        records = await read(log, key)
        reading.remove(key)
        return records

    monkeypatch.setattr(ResultLog, "read", counted)
    monkeypatch.setattr(cluster_backend, "_READS_MAX", 4)

    async def scenario(client):
        waiting = asyncio.gather(*(job.wait(5) for job in await send(client, 20)))
        await client.ack(await client.receive("default", max_messages=20))
        assert {ending.status.state for ending in await waiting} == {"acked"}
        assert max(counts) == 4

    with ServerCluster("n1") as world:
        world.carry_out(scenario)


@pytest.mark.parametrize("seconds", [0, 3])
def test_a_timeout_says_what_the_job_waits_for(seconds):
    async def scenario(client):
        [job] = await send(client, 1)
        began = world.loop.time()
        with pytest.raises(Timeout, match="it is ready"):
            await job.wait(seconds)
        assert world.loop.time() - began == pytest.approx(seconds, abs=0.05)
        world.kill("n1")
        with pytest.raises(Timeout, match="the cluster is unavailable"):
            await job.wait(seconds)

    with ServerCluster("n1") as world:
        world.carry_out(scenario)
