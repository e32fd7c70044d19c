"""An operator deletes, replaces or restores a queue or the log of results while the application runs."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import permutations
from unittest.mock import AsyncMock

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.client.administration.chosen_messages import UNKNOWN, StatusLookup
from raftq.jobs import JobNotFound
from raftq.jobs.core.task_queues import provide_queue
from raftq.jobs.outcomes import JobOutcome, latest_outcome
from raftq.worker import recurring

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

WAIT = 60


def echo(value):
    return value


@pytest.fixture
def queue(prefix):
    return f"{prefix}default"


@pytest.fixture
def log(prefix):
    return f"{prefix}raftq-results"


def test_a_deleted_log_is_created_again_without_a_complaint(jobs, client, log, caplog):
    task = jobs.task(keep_result=True)(echo)
    with working(jobs):
        assert task.enqueue(1).result(WAIT) == 1
        client.delete_queue(log, force=True)
        assert task.enqueue(2).result(WAIT) == 2
    assert "wait until their results are stored" not in caplog.text


def test_a_write_to_a_new_log_without_an_index_acknowledges_nothing(jobs, client, log, caplog):
    task = jobs.task(keep_result=True)(echo)
    with working(jobs):
        assert task.enqueue(1).result(WAIT) == 1
        client.delete_queue(log, force=True)
        client.create_queue(log)
        job = task.enqueue(2)
        until(lambda: "lacks index_keys" in caplog.text or job.status().state == "acked")
        assert job.status().state == "in_flight"
        client.delete_queue(log, force=True)
        assert job.result(WAIT) == 2


def test_a_raised_size_limit_applies_to_the_next_result(create, client, log):
    jobs = create(results_options={"max_message_bytes": 1_000})
    task = jobs.task(keep_result=True)(echo)
    with working(jobs):
        assert task.enqueue("x").result(WAIT) == "x"
        client.update_queue(log, max_message_bytes=10_000)
        assert task.enqueue("x" * 2_000).result(WAIT) == "x" * 2_000


@pytest.mark.parametrize("state", ["sealing", "deleting"])
def test_a_queue_that_is_being_deleted_counts_as_missing(client, queue, state):
    new = client.create_queue(queue)
    during_deletion = AsyncMock()
    during_deletion.get_queue.return_value = replace(new, state=state)
    during_deletion.create_queue.return_value = new
    assert asyncio.run(provide_queue(during_deletion, queue, {})) is new


def test_a_slow_deletion_of_a_schedule_s_queue_does_not_hold_up_a_worker(jobs, client, prefix):
    ticks, dead = f"{prefix}ticks", f"{prefix}dead"
    client.create_queue(dead, max_messages=1)
    client.send(dead, b"fills the queue")
    client.create_queue(ticks, dedup_window="1d", dead_letter_queue=dead)
    client.send(ticks, b"waits for room among the dead letters")
    jobs.task(name="tick", every="30m", queue="ticks")(lambda: None)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(client.delete_queue, ticks, force=True)
        until(lambda: client.get_queue(ticks).state == "deleting")
        job = jobs.task(keep_result=True)(echo).enqueue(1)
        with working(jobs, "default"):
            assert job.result(WAIT) == 1
        assert client.get_queue(ticks).state == "deleting"
        client.purge_queue(dead)


def test_a_job_does_not_take_the_result_of_one_with_its_id_in_a_deleted_queue(jobs, client, queue):
    task = jobs.task(keep_result=True, dedup_id="same")(echo)
    old = task.enqueue("old")
    old_duplicate = task.enqueue("old")
    jobs.worker(burst=True).run()
    client.delete_queue(queue, force=True)
    new = task.enqueue("new")
    new_duplicate = task.enqueue("new")
    assert new.id == old.id
    client.delete_queue(queue, force=True)
    assert old.result(WAIT) == "old"
    for job in (new, new_duplicate):
        assert job.status().state == "unknown"
        with pytest.raises(JobNotFound):
            job.result(WAIT)
    task.enqueue("newest")
    jobs.worker(burst=True).run()
    assert old_duplicate.result(WAIT) == "old"


def test_a_duplicate_that_no_worker_has_run_has_no_result(jobs, client, queue):
    task = jobs.task(keep_result=True, dedup_id="same")(echo)
    task.enqueue("old")
    jobs.worker(burst=True).run()
    client.delete_queue(queue, force=True)
    task.enqueue("new")
    client.ack(client.receive(queue, wait=WAIT))
    with pytest.raises(JobNotFound, match="does not have its result"):
        task.enqueue("new").result(WAIT)


def test_a_late_record_from_a_deleted_queue_does_not_replace_a_result():
    old = JobOutcome(task="t", id="same", call_id="old", sent_at=1, queue_id=1, delivery_count=2)
    new = JobOutcome(task="t", id="same", call_id="new", sent_at=2, queue_id=2, delivery_count=1)
    for records in permutations([old.encode(), new.encode()]):
        found = [latest_outcome(records, "same", call_id) for call_id in ("old", "new", None)]
        assert found == [old, new, new]


def test_jobs_keep_their_ids_and_results_through_a_restore(jobs, cluster, client, queue, log, tmp_path, monkeypatch):
    def backup(action, *flags):
        command = ["backup", action, str(tmp_path / "backup"), "--url", cluster.url, *flags]
        done = CliRunner().invoke(app, command)
        assert done.exit_code == 0, done.output

    task = jobs.task(keep_result=True)(echo)
    finished = task.enqueue("finished")
    once = jobs.task(name="once", keep_result=True, dedup_id="same")(echo)
    once.enqueue("original")
    jobs.worker(burst=True).run()
    waiting = task.enqueue("waiting")
    backup("create")
    client.delete_queue(queue, force=True)
    client.delete_queue(log, force=True)
    backup("restore", "--queue", queue, "--queue", log)
    assert waiting.status().state == "ready"
    assert once.enqueue("duplicate").result(WAIT) == "original"
    with monkeypatch.context() as forgotten:
        forgotten.setattr(StatusLookup, "run", AsyncMock(return_value=[UNKNOWN]))
        assert once.enqueue("duplicate").result(WAIT) == "original"
    jobs.worker(burst=True).run()
    for job, value in ((finished, "finished"), (waiting, "waiting")):
        assert job.result(WAIT) == jobs.get(job.id).result(WAIT) == value


def test_a_schedule_follows_its_queue_into_one_without_priorities(jobs, client, prefix):
    jobs.task(name="tick", every=1, queue="ticks")(lambda: None)
    name = f"{prefix}ticks"
    client.create_queue(name, priorities=10, dedup_window="1d")
    with working(jobs, "default"):
        until(lambda: client.describe_queue(name).ready)
        client.delete_queue(name, force=True)
        client.create_queue(name, fair=True, dedup_window="1d")
        assert until(lambda: client.describe_queue(name).ready)


@pytest.mark.parametrize("refusal", [raftq.QueueFull, raftq.QueueNotFound])
@pytest.mark.usefixtures("known_schedules")
def test_a_burst_does_its_work_and_then_reports_a_refused_tick(jobs, monkeypatch, refusal):
    monkeypatch.setattr(recurring._TickSender, "_send", AsyncMock(side_effect=refusal("refused")))
    jobs.task(name="tick", every="30m")(lambda: None)
    job = jobs.task()(echo).enqueue(1)
    with pytest.raises(refusal, match="schedule 'tick': refused"):
        jobs.worker(burst=True).run()
    assert job.status().state == "acked"


@pytest.mark.usefixtures("known_schedules")
def test_a_burst_sends_a_tick_again_once_it_has_made_room(jobs, monkeypatch):
    async def refuse_once(*_, **__):
        monkeypatch.undo()
        raise raftq.QueueFull("refused")

    monkeypatch.setattr(recurring._TickSender, "_send", refuse_once)
    ticks = []
    jobs.task(name="tick", every="30m")(lambda: ticks.append("ran"))
    jobs.worker(burst=True).run()
    assert ticks
