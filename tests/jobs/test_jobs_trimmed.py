"""Jobs whose messages their log has dropped."""

import pytest
from support.server_world import ServerCluster

from raftq.errors import JobNotFound
from raftq.jobs import Jobs
from raftq.jobs.calls.census import SuccessList, SuccessSearch
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.calls.scan import JobScan
from raftq.jobs.cluster_backend import ClusterJobs


@pytest.mark.parametrize("removal", ["trim", "delete_key"])
def test_a_dead_job_is_found_after_its_message_was_removed(removal):
    jobs, token = Jobs(), "7" * 32

    async def scenario(client):
        await client.create_queue("q", retain="log", index_keys=True)
        await client.send("q", encode(Call(task="charge", id=token)), key=b"k")
        await client.nack(await client.receive("q"), reject=True, reason="declined")
        await (client.trim("q", before=1) if removal == "trim" else client.delete_key("q", b"k", dead_letters=False))
        cluster_jobs = ClusterJobs(client, jobs.settings, jobs._tasks)
        job = await cluster_jobs.find(f"q:0:0:{token}")
        for status in (await job.status(), (await job.wait(5)).status):
            assert (status.state, status.error) == ("dead", "declined")
        for other in (f"q:0:0:{'8' * 32}", f"q:0:9:{token}", f"q:9:0:{token}"):
            with pytest.raises(JobNotFound):
                await cluster_jobs.find(other)

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)


def test_successes_end_where_the_log_does_and_omit_deleted_keys():
    async def scenario(client):
        await client.create_queue("q", retain="log", index_keys=True, audit_retention=0)
        for number in range(5):
            await client.send("q", encode(Call(task="t", args=[number])), key=b"%d" % number)
            await client.ack(await client.receive("q"))
        await client.trim("q", before=2)
        await client.delete_key("q", b"3")
        found = SuccessList(SuccessSearch(JobScan(client), "q"), None, keep=lambda job: job)
        await found.fill()
        assert [job.call.args for job in found.jobs] == [[4], [2]]
        assert (found.since, found.next_ends) == (found.jobs[-1].enqueued_at, None)

    with ServerCluster("n1", groups=1) as world:
        world.carry_out(scenario)
