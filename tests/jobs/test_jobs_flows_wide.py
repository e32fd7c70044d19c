"""The results of a wide step are read in one pass, or by their keys where that cannot work."""

import jobs_world as world
import pytest
from jobs_world import working

from raftq.jobs import Retry, current
from raftq.jobs.core.result_log import ResultLog

cluster, client, prefix = world.cluster, world.client, world.prefix
create = world.create

pytestmark = pytest.mark.cluster

MEMBERS = 40


@pytest.fixture
def read_keys(monkeypatch):
    keys = []
    read = ResultLog.read

    async def noting_read(self, key):
        keys.append(key)
        return await read(self, key)

    monkeypatch.setattr(ResultLog, "read", noting_read)
    monkeypatch.setattr("raftq.jobs.flows.flow_consumer._POLL_SECONDS", 0.05)
    return keys


@pytest.mark.parametrize("log", ["quiet", "busy", "partitioned", "replaced"])
def test_each_member_has_its_own_result(create, client, prefix, read_keys, log):
    jobs = create(results_options={"partitions": 2 if log == "partitioned" else 1})
    results = f"{prefix}raftq-results"

    @jobs.task(name="member")
    def member(number: int) -> list[int]:
        if number == 0 and log == "busy":
            client.send(results, bytes(500_000), key=b"another job")
        if number == 0 and log == "replaced":
            client.delete_queue(results, force=True)
        if number == 5 and current().attempt == 1:
            raise Retry(0)
        return [number, current().attempt]

    @jobs.task(name="gather")
    def gather() -> list[list[int]]:
        return [job.result() for job in current().previous]

    with jobs.flow() as flow:
        for number in range(MEMBERS):
            flow.add(member, number)
        flow.then(gather)
    with working(jobs):
        assert flow.job.result(60) == [[each, 2 if each == 5 else 1] for each in range(MEMBERS)]
    assert (len(set(read_keys)) > MEMBERS) == (log != "quiet")
    assert log != "quiet" or len(set(read_keys)) == 2  # The last call, and the flow.
