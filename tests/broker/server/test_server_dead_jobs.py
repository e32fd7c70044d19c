"""A dead job can be found and retried after its log has dropped the message."""

import pytest
from support.sparse_world import LOG, SparseWorld

from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.calls.job_actions import RetryOrCancel
from raftq.jobs.calls.scan import JobScan


@pytest.mark.parametrize("page", [2, 500])
def test_dead_jobs_that_a_read_leaves_out_are_listed_found_and_retried(page, monkeypatch):
    monkeypatch.setattr("raftq.client.internal.message_walk._PAGE_LETTERS", page)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        for start in (0, 5, 10):
            calls = [Call(task="add", id=str(at)) for at in range(start, start + 5)]
            await client.send_many("log", list(map(encode, calls)), keys=[b"k"] * 5)
        messages = await client.receive("log", max_messages=100, wait=1)
        await client.nack([each for each in messages if each.offset != 3], reject=True)
        await world.remove([7, 8, 11, 14])
        await client.trim("log", before=5, force=True)

        scan = JobScan(client)
        [leg] = await scan.legs("log", ["dead"])
        jobs = [job async for found in scan.walk(leg) for job in found.jobs]
        assert [int(job.call.id) for job in jobs] == [0, 1, 2, *range(4, 15)]
        finder = JobFinder(client)
        for job in jobs:
            assert (await finder.at_id(job.id)).state == "dead"
        for offset in (3, 15, 10**17):
            assert await finder.at(jobs[0].place._replace(offset=offset)) is None
        retry = RetryOrCancel(client, "retry")
        await retry.change(jobs)
        assert (retry.changed, retry.missed) == (14, 0)

    with SparseWorld() as world:
        world.play(scenario)
