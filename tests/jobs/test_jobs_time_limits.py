"""A declared time limit is enforced or refused, and an overdue job never runs beside its own key."""

import asyncio
import threading

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until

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
