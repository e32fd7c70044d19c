"""What an application is told of a failed job, and of a missing cluster."""

import os
import socket
import traceback

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until

import raftq
from raftq.base.addresses import Address
from raftq.client.transport import retry
from raftq.jobs import Failure, JobFailed, Jobs, Timeout, current

cluster, prefix = world.cluster, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster


def declare(jobs, error, **options):
    seen = []

    @jobs.task(name="shop.note")
    def note():
        seen.append(current().failure)

    @jobs.task(name="shop.receipt", on_failure=note, **options)
    def receipt():
        assert current().failure is None
        raise error

    return receipt, seen


@pytest.mark.parametrize("encrypted", [False, True])
def test_on_failure_learns_the_job_and_its_error(create, encrypted):
    keys = {"*": os.urandom(32)} if encrypted else {}
    jobs = create(queue_options={"encrypted": encrypted}, encryption_keys=keys)
    task, seen = declare(jobs, OSError("no bank"), delivery_limit=1)
    job = task.enqueue()
    with working(jobs):
        until(lambda: seen)
    with jobs.testing() as recorded:
        recorded_job = task.enqueue()
        with pytest.raises(OSError, match="no bank"):
            recorded.drain()
        recorded.drain()
    assert seen == [
        Failure(job_id=each.id, task="shop.receipt", error="OSError: no bank") for each in (job, recorded_job)
    ]


def test_a_long_error_is_cut_to_fit_the_queue(create):
    jobs = create(queue_options={"max_message_bytes": 1024})
    task, seen = declare(jobs, OSError("é" * 5_000), delivery_limit=1)
    job = task.enqueue()
    with working(jobs):
        until(lambda: seen)
    assert seen[0].job_id == job.id
    assert seen[0].error.startswith("OSError: éé")


@pytest.mark.parametrize(("reject_on", "cause"), [(KeyError, "attempts spent"), (OSError, "rejected")])
def test_a_dead_job_names_its_cause(jobs, reject_on, cause):
    task, _ = declare(jobs, PermissionError("no"), delivery_limit=1, reject_on=reject_on)
    with working(jobs), pytest.raises(JobFailed, match=cause) as failed:
        task.enqueue().result()
    assert failed.value.reason == "rejected"


def test_a_timeout_gives_the_last_error(jobs):
    task, _ = declare(jobs, OSError("no\x1b bank"), backoff="5m")
    failing, misspelled = task.enqueue(), jobs.remote("shop.reciept").enqueue()
    with working(jobs):
        until(lambda: failing.status().error and misspelled.status().error)
    with pytest.raises(Timeout, match=r"it is delayed; its last error was OSError: no\\x1b bank"):
        failing.result(timeout=0)
    with pytest.raises(Timeout, match=r"did you mean 'shop\.receipt'"):
        misspelled.result(timeout=0)


@pytest.fixture
def closed_port():
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        yield holder


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_worker_says_what_it_waits_for(closed_port, caplog, monkeypatch, is_silent):
    monkeypatch.setattr(retry, "_SILENT_SECONDS", 0 if is_silent else 600)
    if is_silent:
        closed_port.listen()
    address = Address(*closed_port.getsockname())

    def own_messages():
        """A client of an earlier test may still be logging about its own cluster."""
        return [each for each in caplog.messages if str(address) in each]

    with working(Jobs(f"raftq://me:hunter2@{address}", timeout="1h")):
        until(own_messages)
    notice = own_messages()[0]
    assert notice.startswith(f"waiting for the raftq cluster at {address}")
    assert "`raftq dev`" in notice
    assert "hunter2" not in notice
    assert ("may be busy" in notice) == is_silent


def test_a_sender_says_so_once_and_fails_briefly(closed_port, caplog, monkeypatch):
    monkeypatch.setattr(retry, "_SHORT_WAIT_SECONDS", -1)
    address = Address(*closed_port.getsockname())
    jobs = Jobs(str(address), timeout=0.3)
    with pytest.raises(raftq.ConnectionFailed, match="raftq dev") as failed:
        jobs.remote("any").enqueue()
    jobs.close()
    # A client of an earlier test may still be logging about its own cluster.
    assert caplog.text.count(f"waiting for the raftq cluster at {address}") == 1
    assert len(traceback.format_exception(failed.value)) < 10


def test_raftq_dev_is_not_suggested_for_another_machine():
    notice = retry.OutageNotice([Address("localhost", 1), Address("queue.invalid", 1)])
    notice.is_enabled = True
    assert notice.advice == ""


def test_a_worker_needs_its_url_only_to_run(cluster, prefix, monkeypatch):
    jobs = Jobs(queue_prefix=prefix)
    task = jobs.task(name="any")(lambda: None)
    worker = jobs.worker(burst=True)
    monkeypatch.setenv("RAFTQ_URL", cluster.url)
    job = task.enqueue()
    worker.run()
    assert job.status().state == "acked"
    jobs.close()
