"""A declared time limit is enforced or refused, and an overdue job never runs beside its own key."""

import asyncio
import threading

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until

import raftq

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs


@pytest.mark.parametrize("kind", ["plain", "to_thread"])
def test_an_overdue_job_keeps_its_key_from_every_worker(jobs, client, prefix, caplog, kind):
    gate = threading.Event()
    steps = []

    def book(step):
        steps.append(f"+{step}")
        if step == 1:
            gate.wait(60)
        steps.append(f"-{step}")

    async def book_on_thread(step):
        await asyncio.to_thread(book, step)

    task = jobs.task(name="book", key=b"ada", backoff="1ms")(book if kind == "plain" else book_on_thread)
    options = {"max_handling_time": "500ms", "concurrency": 4}
    with working(jobs, **options), working(jobs, **options):
        task.enqueue(1)
        last = task.enqueue(2)
        until(lambda: "keeps its key until it ends" in caplog.text)
        queue = client.describe_queue(f"{prefix}default")
        assert (steps, queue.ready, queue.delayed) == (["+1"], 0, 0)
        gate.set()
        until(lambda: last.status().state == "acked")
    first_attempts = 1 if kind == "plain" else 2  # The async one was cancelled, so it has failed.
    assert steps == [*["+1", "-1"] * first_attempts, "+2", "-2"]


@pytest.mark.parametrize(
    ("of_task", "of_application"),
    [({"max_handling_time": "1m"}, {}), ({}, {"queue_options": {"max_handling_time": "1m"}})],
)
def test_a_worker_that_could_not_stop_a_task_refuses_to_start(create, of_task, of_application):
    jobs = create(**of_application)
    job = jobs.task(name="book", **of_task)(lambda: None).enqueue()
    with pytest.raises(raftq.InvalidArgument, match=r"stop book at .* max_handling_time.*--processes"):
        jobs.worker(burst=True).run()
    assert job.status().state == "ready"
    assert [each.name for each in jobs.check().problems] == ["time_limit"]


def test_a_limited_task_from_another_queue_waits_for_a_worker_that_can_stop_it(create, caplog):
    jobs = create(queues={"other": {}})
    ran = []
    task = jobs.task(name="book", max_handling_time="1m")(lambda: ran.append(True))
    task.using(queue="other").enqueue()
    with working(jobs, "other") as worker:
        until(lambda: "could not stop book" in caplog.text)
    assert (ran, worker.stats.failed) == ([], 0)
