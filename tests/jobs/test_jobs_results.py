"""A stored result is durable, and the right one of a job's records decides."""

from itertools import permutations

import pytest
from support.server_world import ServerCluster

from raftq.client.results import MessageStatus
from raftq.jobs import JobFailed, Jobs
from raftq.jobs.cluster_backend import ClusterJobs
from raftq.jobs.outcomes import JobOutcome, finished_job, latest_outcome, result_of


def success(delivery_count):
    return JobOutcome(task="add", id="job", call_id="call", delivery_count=delivery_count, value=3)


def test_a_written_result_survives_the_loss_of_its_leader():
    jobs = Jobs()

    async def scenario(client):
        results = ClusterJobs(client, jobs.settings, jobs._tasks)._results
        await results.write("default", "earlier job", b"earlier result", shorten=None)
        [leader] = [name for name in world.names if world.group(name, 1).leading]
        world.isolate(leader)
        await results.write("default", "job", b"result", shorten=None)
        world.kill(leader)
        assert await results.read("job") == [b"result"]

    with ServerCluster(groups=1) as world:
        world.carry_out(scenario)


def test_the_latest_delivery_counts_in_any_order_of_writing():
    for delivery_counts in permutations([1, 2, 3]):
        records = [success(count).encode() for count in delivery_counts]
        assert latest_outcome(records, "job", "call") == success(3)


def test_a_stored_success_counts_only_if_the_queue_agrees_or_has_forgotten_the_job():
    def result(status):
        ending = finished_job(status, [success(1).encode()], "job", "call")
        return result_of("job", ending, keeps_result=True, declares_value=True)

    assert result(MessageStatus("acked")) == 3
    assert result(MessageStatus("unknown")) == 3
    with pytest.raises(JobFailed, match="delivery_limit"):
        result(MessageStatus("dead", "delivery_limit"))
