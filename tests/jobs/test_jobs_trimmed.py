"""An application finds a dead job whose message its log has dropped."""

import pytest
from support.server_world import World

from raftq.calls.format import Call, encode
from raftq.errors import JobNotFound
from raftq.jobs import Jobs
from raftq.jobs.cluster import ClusterJobs


@pytest.mark.parametrize("removal", ["trim", "delete_key"])
def test_a_dead_job_is_found_after_its_message_was_removed(removal):
    jobs, token = Jobs(), "7" * 32

    async def scenario(client):
        await client.create_queue("q", retain="log", index_keys=True)
        await client.send("q", encode(Call(task="charge", id=token)), key=b"k")
        await client.nack(await client.receive("q"), reject=True, reason="declined")
        await (client.trim("q", before=1) if removal == "trim" else client.delete_key("q", b"k"))
        cluster_jobs = ClusterJobs(client, jobs.settings, jobs._tasks)
        job = await cluster_jobs.find(f"q:0:0:{token}")
        for status in (await job.status(), (await job.wait(5)).status):
            assert (status.state, status.error) == ("dead", "declined")
        for other in (f"q:0:0:{'8' * 32}", f"q:0:9:{token}", f"q:9:0:{token}"):
            with pytest.raises(JobNotFound):
                await cluster_jobs.find(other)

    with World("n1", groups=1) as world:
        world.carry_out(scenario)
