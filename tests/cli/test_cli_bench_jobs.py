"""The job workloads notice lost and duplicated jobs."""

import asyncio
import inspect
import os
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from fake_broker import FakeBroker

from raftq.base.env import loop
from raftq.bench import latency_workloads
from raftq.bench.brokers.job_queue import RaftCounters, job_body, job_numbers
from raftq.bench.brokers.raftq_client import BALANCING_LOG
from raftq.bench.cases import CASES
from raftq.bench.client_tasks import child
from raftq.broker.server.controller import leader_transfers
from raftq.errors import ConnectionFailed


class FaultyQueue(NamedTuple):
    """A file that worker 0 follows. It loses job 3, and delivers job 5 twice."""

    path: Path

    @asynccontextmanager
    async def sender(self):
        yield self

    async def send(self, body):
        with self.path.open("ab") as file:
            file.write(body * {3: 0, 5: 2}.get(job_numbers([body])[0], 1))

    async def work(self, number, handle, ready):
        with self.path.open("rb", buffering=0) as file:
            ready()
            while True:
                while number == 0 and (body := file.read(len(job_body(0)))):
                    handle(body)
                await asyncio.sleep(0.01)


def test_lost_and_duplicated_jobs_are_counted(tmp_path):
    class Faulty(FakeBroker):
        entries = 0

        async def fresh_job_queue(self, name, features):
            (tmp_path / name).touch()
            return FaultyQueue(tmp_path / name)

        async def counters(self):
            self.entries += 60
            return RaftCounters(self.entries, 0, 0)

    found = loop.run(latency_workloads.jobs(Faulty(), CASES["jobs-5"].work, 0.1))
    assert (found.fields["lost"], found.fields["duplicates"]) == (1, 1)
    assert found.fields["entries_per_message"] == 2
    assert found.measured.messages == len(found.measured.latencies) == 30
    assert min(found.measured.latencies) > 0


async def large_result(parent):
    parent.ready()
    await parent.stopped
    return bytes(5_000_000)


async def failing(parent):
    parent.ready()
    raise ValueError("no luck")


async def dying(parent):
    os._exit(3)


async def result_of(task):
    async with child(task) as started:
        return await started.result()


def test_a_child_returns_more_than_a_pipe_holds():
    assert len(loop.run(result_of(large_result))) == 5_000_000


@pytest.mark.parametrize(("task", "said"), [(failing, "no luck"), (dying, "ended")])
def test_the_failure_of_a_child_is_reported(task, said):
    with pytest.raises(ConnectionFailed, match=said):
        loop.run(result_of(task))


def test_the_log_message_that_tells_transfers_from_elections_exists():
    assert f'"{BALANCING_LOG}"' in inspect.getsource(leader_transfers)
