"""`Job.run_now`, with a node and in the testing mode."""

import asyncio
import time

import jobs_world as world
import pytest

from raftq.errors import InvalidArgument
from raftq.jobs import Retry

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs


@pytest.fixture(params=["cluster", "testing"])
def work(request, jobs):
    """Runs the jobs that are ready."""
    if request.param == "cluster":
        yield lambda: jobs.worker(burst=True).run()
    else:
        with jobs.testing() as recorded:
            yield lambda: recorded.drain(delayed=False)


def test_a_job_keeps_its_id_and_its_place_in_its_key(jobs, work):
    calls = []

    @jobs.task(name="step", key="account", keep_result=True)
    def step(number):
        calls.append(number)
        if len(calls) == 1:
            raise Retry(delay=3_600)
        return number

    first, second = step.enqueue(1), step.using(delay=3_600).enqueue(2)
    assert not first.run_now()
    assert asyncio.run(second.arun_now())
    work()
    assert (calls, first.status().state) == ([1], "delayed")
    assert jobs.get(first.id).run_now()
    work()
    assert calls == [1, 1, 2]
    assert (first.result(30), second.result(30), first.run_now()) == (1, 2, False)


@pytest.mark.usefixtures("work")
def test_a_cancelled_job_stays_cancelled_and_a_woken_one_can_be(jobs):
    task = jobs.task(name="task")(lambda: None).using(delay=3_600)
    cancelled, woken = task.enqueue(), task.enqueue()
    assert (cancelled.cancel(), cancelled.run_now()) == (True, False)
    assert (woken.run_now(), woken.cancel()) == (True, True)


@pytest.mark.usefixtures("work")
def test_a_unique_job_that_runs_early_does_not_absorb_a_call_for_its_former_time(jobs):
    task = jobs.task(name="task", unique="all")(lambda: None).using(deliver_at=time.time() + 3_600)
    early = task.enqueue()
    assert task.enqueue().id == early.id
    assert early.run_now()
    assert task.enqueue().status().state == "delayed"


@pytest.mark.parametrize("options", [{"semantics": "sqs"}, {"ordering": "timestamp"}])
def test_some_queues_refuse(jobs, client, prefix, options):
    client.create_queue(f"{prefix}default", **options)
    job = jobs.task(name="task")(lambda: None).enqueue()
    with pytest.raises(InvalidArgument, match="cannot run a job early"):
        job.run_now()
