"""Aborts of waiting, prefetched and running jobs, in a worker without processes."""

import asyncio
import logging
import threading
import time
from contextlib import contextmanager, suppress

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

from raftq.base.backoff import Backoff
from raftq.cli.main import app as command_line
from raftq.jobs import Aborted, JobFailed, Jobs, Retry, current
from raftq.jobs.core.abort_watch import AbortWatch

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster


@pytest.fixture(autouse=True)
def quick_discovery(monkeypatch):
    monkeypatch.setattr("raftq.jobs.core.abort_watch._POLL_SECONDS", 0.05)
    monkeypatch.setattr("raftq.jobs.core.abort_watch._SWEEP_SECONDS", Backoff(first=0.05, limit=1))


def report_for_ever():
    while True:
        current().report(1)
        time.sleep(0.01)


def wait_for_abort():
    """Wait until the worker knows of the abort, which the task itself does not notice."""
    until(lambda: current()._reporter._control.is_aborted)


def assert_cancelled(job):
    with pytest.raises(JobFailed) as failed:
        job.result(60)
    assert failed.value.reason == "cancelled"


def test_a_waiting_job_is_cancelled_without_a_log(jobs, client, prefix):
    job = jobs.task(name="task")(lambda: None).enqueue()
    assert job.abort()
    assert asyncio.run(jobs.get(job.id).aabort())
    assert prefix + "raftq-aborts" not in [each.name for each in client.list_queues()]


def test_running_jobs_end_as_cancelled_however_they_react(create, client, prefix, caplog):
    started, seen = [], {}

    @contextmanager
    def middleware(_message):
        started.append(current().task)
        try:
            yield
        except BaseException as error:
            seen[current().task] = type(error)
            raise

    def swallows():
        with suppress(Aborted):
            report_for_ever()

    async def sleeps():
        await asyncio.sleep(600)

    async def swallows_cancellation():
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
        await asyncio.sleep(0.01)

    async def has_a_group():
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.to_thread(report_for_ever))

    def fails():
        wait_for_abort()
        raise ValueError("its own error")

    def retries():
        wait_for_abort()
        raise Retry(0, count=False)

    def rejects():
        wait_for_abort()
        current().message.nack(reject=True)

    jobs = create(middleware=[middleware], queue_options={"delivery_limit": 1})
    note = jobs.task(name="note")(lambda: None)
    stopped = [report_for_ever, swallows, sleeps, swallows_cancellation]
    functions = [*stopped, has_a_group, fails, retries, rejects]
    sent = [jobs.task(name=each.__name__, on_failure=note, keep_result=True)(each).enqueue() for each in functions]
    with working(jobs, concurrency=len(sent)) as worker:
        until(lambda: len(started) == len(sent))
        assert all(job.abort(timeout=60) for job in sent)
    for job in sent:
        assert_cancelled(job)
    assert {seen[each.__name__] for each in stopped} == {Aborted}
    assert len(started) == client.queue_stats(prefix + "default")[0].published == len(sent)
    assert worker.stats.failed == 0
    assert worker._health.queues[prefix + "default"].of_task("sleeps").ended["aborted"] == 1
    [error] = [each for each in caplog.records if each.levelno >= logging.ERROR]
    assert str(error.exc_info[1]) == "its own error"


def test_a_job_that_never_notices_runs_on_and_succeeds(jobs):
    started, release = threading.Event(), threading.Event()

    @jobs.task(name="task", keep_result=True)
    def task():
        started.set()
        wait_for_abort()
        return release.wait(60)

    job = task.enqueue()
    with working(jobs):
        assert started.wait(60)
        assert not job.abort(timeout=0.2)
        assert job.status().state == "in_flight"
        release.set()
        assert job.result(60) is True
        assert not job.abort()


def test_a_prefetched_job_is_cancelled_and_its_key_goes_on(jobs):
    runs = []

    @jobs.task(name="task", key="same")
    def task(number):
        runs.append(number)
        if number == 0:
            report_for_ever()

    sent = [task.enqueue(number) for number in range(4)]
    with working(jobs, prefetch=10):
        until(lambda: runs and sent[1].status().state == "in_flight")
        assert sent[1].abort(timeout=60)
        assert sent[0].abort(timeout=60)
        sent[3].result(60)
    assert runs == [0, 2, 3]


def test_a_busy_worker_cancels_a_job_that_it_prefetches_after_the_abort(jobs, client, prefix):
    task = jobs.task(name="task")(report_for_ever)
    aborted = task.enqueue()
    [message] = client.receive(prefix + "default", wait=20)
    assert not aborted.abort(timeout=0)
    busy = task.enqueue()
    with working(jobs, concurrency=1, prefetch=10):
        until(busy.progress)
        message.nack(count=False)
        assert_cancelled(aborted)
        assert busy.abort(timeout=60)


def test_a_job_that_has_outlived_its_expiry_is_cancelled(jobs, cluster):
    job = jobs.task(name="task", expires="10m")(report_for_ever).enqueue()
    with working(jobs, visibility_timeout="1h"):
        until(job.progress)
        cluster.advance(601)
        job.abort(timeout=0)
        until(lambda: job.status().reason == "cancelled")


@pytest.mark.parametrize("delivery_limit", [1, 5])
def test_the_next_worker_finishes_an_abort(create, cluster, client, prefix, delivery_limit):
    """The holder ignores aborts and vanishes, and the aborter does not wait."""
    jobs = create(queue_options={"delivery_limit": delivery_limit})
    runs = []
    job = jobs.task(name="task")(lambda: runs.append(1)).enqueue()
    client.lease(prefix + "default", visibility_timeout=100, wait=20)
    assert not job.abort(timeout=0)
    cluster.advance(101)
    until(lambda: job.status().state != "in_flight")
    with working(jobs):
        until(lambda: job.status().reason == "cancelled")
    assert runs == []


def test_a_new_worker_looks_only_at_the_aborts_of_unfinished_jobs(jobs, client, prefix, monkeypatch):
    offsets = []
    finish = AbortWatch.finish

    def counted(watch, job):
        offsets.append(job.place.offset)
        return finish(watch, job)

    monkeypatch.setattr(AbortWatch, "finish", counted)
    task = jobs.task(name="task")(lambda: None)
    sent = []
    for _ in range(4):
        sent.append(task.enqueue())
        [message] = client.receive(prefix + "default", wait=20)
        assert not sent[-1].abort(timeout=0)
        message.nack(delay=3_600)
    assert all(job.cancel() for job in sent[1:])
    with working(jobs):
        assert_cancelled(sent[0])
    assert set(offsets) == {0}


def test_an_aborted_unique_job_absorbs_no_call(jobs, client, prefix):
    task = jobs.task(name="task", unique="same")(lambda: None)
    first = task.enqueue()
    [message] = client.receive(prefix + "default", wait=20)
    assert not first.abort(timeout=0)
    message.nack(count=False)
    second = task.enqueue()
    with working(jobs):
        second.result(60)
        assert_cancelled(first)


def test_a_job_with_a_recurring_id_is_neither_aborted_nor_resumed(create, client, prefix):
    def work(is_endless):
        if is_endless:
            report_for_ever()
        return current().progress is None

    old, new = create(), create()
    first = old.task(name="task", dedup_id="same")(work).enqueue(True)
    with working(old):
        until(first.progress)
        assert first.abort(timeout=60)
    client.delete_queue(prefix + "default")
    second = new.task(name="task", dedup_id="same", keep_result=True)(work).enqueue(False)
    assert second.id == first.id
    assert not first.abort()
    assert second.progress() is None
    with working(new):
        assert second.result(60) is True


@pytest.mark.parametrize("is_async", [False, True])
def test_aborts_in_the_testing_mode(is_async):
    jobs = Jobs()

    def plain():
        assert not jobs.get(current().id).abort()
        report_for_ever()

    async def awaiting():
        assert not await jobs.get(current().id).aabort()
        await asyncio.sleep(600)

    note = jobs.task(name="note")(lambda: None)
    task = jobs.task(name="task", on_failure=note)(awaiting if is_async else plain)
    with jobs.testing() as recorded:
        waiting, running = task.enqueue(), task.enqueue()
        assert waiting.abort()
        assert recorded.drain() == 1
        assert_cancelled(running)
        running = task.enqueue()
        assert asyncio.run(recorded.adrain()) == 1
        assert_cancelled(running)


def test_the_command_admits_that_an_aborted_job_was_forwarded(jobs, cluster, client, prefix, monkeypatch):
    async def lose_the_race_with_forwarding(_watch, _job):
        return False

    monkeypatch.setattr(AbortWatch, "finish", lose_the_race_with_forwarding)
    client.create_queue(prefix + "dead")
    client.create_queue(prefix + "default", dead_letter_queue=prefix + "dead")
    job = jobs.task(name="task", expires="10m")(report_for_ever).enqueue()
    with working(jobs, visibility_timeout="1h"):
        until(job.progress)
        cluster.advance(601)
        arguments = ["job", "abort", job.id, "--wait", "1m"]
        result = CliRunner().invoke(command_line, arguments, env={"RAFTQ_URL": cluster.url})
    assert "it is dead instead of cancelled. A retry may run it again" in result.output
