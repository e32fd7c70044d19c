"""What follows a failure: the lines of the log, and the call of `on_failure`."""

import asyncio
import json
import logging
import os
import re
import threading
from contextlib import suppress
from datetime import date
from uuid import UUID

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until

from raftq import AsyncClient
from raftq.errors import InvalidArgument, InvalidCall, JobFailed, MessageTooLarge
from raftq.jobs import Jobs, Retry, current
from raftq.jobs.calls.run_now import RunNow

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster


def fail(order):
    raise ValueError("no\nbank")


def retry(order):
    raise Retry(0)


def reject(order):
    current().message.nack(reject=True, reason="fraud")


def reject_and_fail(order):
    reject(order)
    fail(order)


def nack(order):
    current().message.nack(reason="later")


async def sleep(order):
    await asyncio.sleep(600)


def declare(jobs, function=fail, *, on=None, **options):
    """Return the task, and the list of the arguments that its `on_failure` has run with."""
    noted = []
    note = jobs.task(name="note", **(on or {}))(lambda order: noted.append(order))  # noqa: PLW0108
    return jobs.task(name="charge", on_failure=note, **options)(function), noted


def wait_until_dead(job):
    until(lambda: job.status().state == "dead")


def deaths(caplog):
    return [each for each in caplog.records if " is dead" in each.getMessage()]


@pytest.mark.parametrize(
    ("function", "options", "attempt", "cause"),
    [
        (fail, {}, "3 of 3", r"has no attempt left: ValueError: no\nbank"),
        (fail, {"delivery_limit": 2}, "2 of 2", "has no attempt left: ValueError"),
        (fail, {"reject_on": ValueError}, "1 of 3", "was rejected: ValueError"),
        (retry, {}, "3 of 3", "has no attempt left: Retry"),
        (reject, {}, "1 of 3", "was rejected: fraud"),
        (reject_and_fail, {}, "1 of 3", "was rejected: fraud"),
        (nack, {}, "3 of 3", "has no attempt left: later"),
        (sleep, {"soft_time_limit": 0.01}, "3 of 3", "has no attempt left: TimeoutError"),
        (sleep, {"max_handling_time": 0.01}, "3 of 3", "has no attempt left: TimeoutError"),
    ],
)
def test_each_death_is_logged_and_followed_once(create, caplog, function, options, attempt, cause):
    jobs = create(queue_options={"delivery_limit": 3, "backoff": "1ms"})
    charge, noted = declare(jobs, function, **options)
    last = jobs.task(name="last")(lambda: None)
    job = charge.enqueue("secret")
    with working(jobs):
        wait_until_dead(job)
        last.enqueue().result()
    assert noted == ["secret"]
    [death] = deaths(caplog)
    assert f"charge (job {job.id}, attempt {attempt}) is dead, because it {cause}" in death.message
    assert (death.levelname, death.task, death.job_id) == ("ERROR", "charge", job.id)
    retried = re.findall(rf"{job.id}, attempt (\d) of \d\) failed; next attempt", caplog.text)
    assert retried == [str(number) for number in range(1, death.attempt)]
    assert "secret" not in caplog.text


def test_the_logged_pause_is_the_true_one(jobs, caplog):
    job = declare(jobs, backoff="1h")[0].enqueue(1)
    with working(jobs):
        status = until(job.status, holds=lambda status: status.state == "delayed")
    [line] = [each for each in caplog.records if "attempt 1 of 70) failed" in each.message]
    assert line.created + line.retry_seconds == pytest.approx(status.until, abs=30)


def test_a_task_that_cannot_be_stopped_dies_once(jobs, caplog):
    release = threading.Event()
    charge, noted = declare(jobs, lambda order: release.wait(), delivery_limit=1)
    job = charge.enqueue(1)
    with working(jobs, max_handling_time=0.05):
        wait_until_dead(job)
        release.set()
        until(lambda: noted)
    assert [each.error for each in deaths(caplog)] == ["handled for more than 0.05 s"]


def test_unknown_and_malformed_calls_die_in_the_log(create, client, prefix, caplog):
    jobs = create(unknown_task_timeout=0, queue_options={"delivery_limit": 1})
    job = jobs.remote("gone", queue="default").enqueue()
    client.send(f"{prefix}default", b"no call")
    with working(jobs):
        until(lambda: len(client.dead_letters(f"{prefix}default")) == 2)
    unknown, malformed = sorted(deaths(caplog), key=lambda each: each.offset)
    assert (unknown.job_id, unknown.error.split(":")[0]) == (job.id, "UnknownTask")
    assert "offset 1, 7 bytes> is dead, because it was rejected: MalformedTask" in malformed.message


def test_the_applications_own_log_fields_stay(jobs, caplog, monkeypatch):
    def new_record(*args, **kwargs):
        record = logging.LogRecord(*args, **kwargs)
        record.job_id = "mine"
        return record

    monkeypatch.setattr(logging, "_logRecordFactory", new_record)
    with working(jobs):
        wait_until_dead(declare(jobs, delivery_limit=1)[0].enqueue(1))
    assert [each.job_id for each in deaths(caplog)] == ["mine"]


@pytest.mark.parametrize("on", [{}, {"key": "{order}"}, {"unique": "{order}"}, {"expires": "1h"}])
def test_a_redriven_job_reports_again(jobs, client, prefix, on):
    charge, noted = declare(jobs, on={"queue": "alerts", **on}, delivery_limit=1)
    job = charge.enqueue(order=1)
    with working(jobs):
        wait_until_dead(job)
        until(lambda: noted == [1])
        client.redrive(f"{prefix}default")
        until(lambda: noted == [1, 1])


@pytest.mark.parametrize("function", [fail, reject])
def test_a_full_queue_loses_no_call_and_stops_no_other_job(create, caplog, function):
    jobs = create(queues={"alerts": {"max_messages": 1, "dedup_window": 0}})
    charge, noted = declare(jobs, function, on={"queue": "alerts"}, delivery_limit=1, key="{order}")
    other = jobs.task(name="other")(lambda: None)
    first, second = charge.enqueue(1), charge.enqueue(2)
    with working(jobs, "default", timeout=1):
        wait_until_dead(first)
        until(lambda: f"{second.id} stays in flight" in caplog.text)
        other.enqueue().result()
        assert second.status().state == "in_flight"
        with working(jobs, "alerts"):
            wait_until_dead(second)
            until(lambda: set(noted) == {1, 2})


@pytest.mark.parametrize("encrypted", [False, True])
def test_the_largest_accepted_call_has_room_for_its_on_failure(create, prefix, encrypted):
    keys = {f"{prefix}default": os.urandom(32)} if encrypted else {}
    options = {"max_message_bytes": 1024, "encrypted": encrypted}
    jobs = create(queue_options=options, encryption_keys=keys)
    charge, noted = declare(jobs, on={"unique": "{order}"}, delivery_limit=1)
    for length in range(1024, 0, -1):
        with suppress(MessageTooLarge):
            job = charge.enqueue("x" * length)
            break
    with working(jobs):
        wait_until_dead(job)
        until(lambda: noted == ["x" * length])
    with jobs.testing(), pytest.raises(MessageTooLarge, match="for its on_failure"):
        charge.enqueue("x" * (length + 1))


def test_a_call_that_is_too_large_is_sent_once_the_limit_is_raised(create, client, prefix, caplog):
    jobs = create(queue_options={"max_message_bytes": 1024})
    charge, noted = declare(jobs, delivery_limit=1)
    with working(jobs):
        wait_until_dead(charge.enqueue(1))
        order = "x" * 980
        client.send(f"{prefix}default", json.dumps({"task": "charge", "args": [order]}).encode())
        until(lambda: "is enqueued: MessageTooLarge" in caplog.text)
        client.update_queue(f"{prefix}default", max_message_bytes=4096)
        until(lambda: noted == [1, order])


def test_a_call_of_an_older_version_is_passed_on(create):
    jobs = create()
    _, noted = declare(jobs, on={"key": lambda order: 1 // order}, delivery_limit=1)
    with working(jobs):
        create(queue_options={"ordering": "key"}).remote("charge", queue="default").enqueue(order=0)
        until(lambda: noted == [0])


def test_typed_arguments_arrive_in_a_worker_and_in_a_test(jobs):
    noted = []

    @jobs.task
    async def note(order: UUID, due: date):
        noted.append((order, due))

    @jobs.task(on_failure=note, reject_on=ValueError)
    def charge(order: UUID, due: date):
        raise ValueError("no bank")

    order, due = UUID(int=1), date(2030, 1, 2)
    with jobs.testing() as recorded:
        charge.enqueue(order, due=due)
        with pytest.raises(ValueError, match="no bank"):
            recorded.drain()
        assert [call.task for call in recorded.calls] == [charge.name, note.name]
        assert recorded.drain() == 1
    charge.enqueue(order, due=due)
    with working(jobs):
        until(lambda: noted == [(order, due)] * 2)


def test_what_cannot_follow_is_refused_at_once():
    jobs = Jobs()
    note = jobs.task(name="note")(lambda order: None)
    for other, function, options, text in [
        (fail, fail, {}, "is a task of the same"),
        (Jobs().task(fail), fail, {}, "is a task of the same"),
        (note, lambda order, amount: None, {}, "gets the same arguments"),
        (note, lambda order=1: None, {"every": "1h"}, "gets the same arguments"),
    ]:
        with pytest.raises(InvalidArgument, match=text):
            jobs.task(name="charge", on_failure=other, **options)(function)
    charge = jobs.task(name="charge", on_failure=note)(lambda order, amount=0: None)
    with jobs.testing(), pytest.raises(InvalidCall, match="on_failure of charge"):
        charge.enqueue(1, amount=2)


@pytest.mark.parametrize(
    ("queue", "options", "text"),
    [
        ("default", {"max_messages": 5}, "limited backlog"),
        ("alerts", {"max_message_bytes": "2MiB"}, "takes smaller messages"),
        ("alerts", {"encrypted": True}, "is encrypted"),
    ],
)
def test_a_worker_refuses_a_queue_that_cannot_take_the_calls(create, prefix, queue, options, text):
    keys = {f"{prefix}default": os.urandom(32)} if "encrypted" in options else {}
    jobs = create(queues={"default": options}, encryption_keys=keys)
    declare(jobs, on={"queue": queue})
    with pytest.raises(InvalidArgument, match=text):
        jobs.worker(burst=True).run()


def test_a_worker_also_checks_a_queue_that_using_has_named(create):
    jobs = create(queues={"bulk": {"max_message_bytes": "2MiB"}})
    charge, _ = declare(jobs)
    charge.using(queue="bulk")
    with pytest.raises(InvalidArgument, match="takes smaller messages"):
        jobs.worker("bulk", burst=True).run()


def test_a_failure_after_an_early_ack_is_followed(jobs, caplog):
    def ack_and_fail(order):
        current().message.ack()
        fail(order)

    charge, noted = declare(jobs, ack_and_fail)
    job = charge.enqueue(1)
    with working(jobs):
        until(lambda: noted == [1])
    assert f"{job.id}, attempt 1 of 70) failed after its message was acknowledged" in caplog.text
    assert not deaths(caplog)


@pytest.mark.parametrize("how", [{"delay": 5}, {"delay": -1}, {"reason": 7}])
def test_an_invalid_nack_fails_only_its_job(jobs, caplog, how):
    charge, noted = declare(jobs, lambda order: current().message.nack(reject=True, **how), delivery_limit=1)
    charge.enqueue(1)
    with working(jobs):
        until(lambda: noted)
    [death] = deaths(caplog)
    assert death.error.startswith("InvalidArgument")


def retry_tomorrow(order):
    raise Retry("1d")


def give_up(client, queue, **options):
    """Nack the next job as a worker of 0.9.0 does once it has enqueued the `on_failure` ahead of an expiry."""
    messages = client.receive(queue, max_messages=1, wait=10)
    client.nack(messages, reason="ValueError: declined: given up, and its on_failure is enqueued", **options)


def test_a_given_up_job_reports_its_error_and_gets_no_second_on_failure(jobs, client, prefix):
    charge, noted = declare(jobs, expires="3s")
    job = charge.enqueue(17)
    give_up(client, prefix + "default", delay="1h")
    assert job.status().error == "ValueError: declined"
    wait_until_dead(job)
    with pytest.raises(JobFailed) as failure:
        job.result()
    assert failure.value.error == "ValueError: declined"
    jobs.worker(burst=True).run()
    assert noted == []


def test_no_tool_runs_a_job_early_after_its_on_failure(create, client, cluster, prefix):
    async def run_retrying():
        async with AsyncClient(cluster.url) as tool:
            request = RunNow(tool)
            await request.run_retrying(prefix + "default", None)
            return request

    jobs = create(queue_options={"backoff": "1h", "message_ttl": "20m"})
    charge, _ = declare(jobs)
    given_up = charge.enqueue(17)
    give_up(client, prefix + "default", delay="1h")
    charge.enqueue(18)
    jobs.worker(burst=True).run()
    request = asyncio.run(run_retrying())
    assert request.skipped == {given_up.id: "given_up"}
    assert request.by_task == {"charge": 1}
    assert not given_up.run_now()


@pytest.mark.parametrize(("expires", "attempts"), [("20m", 1), ("60h", 3)])
def test_the_testing_mode_has_on_failure_after_an_expiry(expires, attempts):
    jobs = Jobs()
    charge, noted = declare(jobs, retry_tomorrow, expires=expires)
    with jobs.testing() as recorded:
        job = charge.enqueue(17)
        assert recorded.drain() == attempts + 1
    assert (noted, job.status().reason) == ([17], "expired")


@pytest.mark.parametrize("is_testing", [False, True])
@pytest.mark.parametrize("option", ["dedup_id", "unique"])
def test_a_dropped_on_failure_is_logged(jobs, caplog, option, is_testing):
    charge, _ = declare(jobs, retry, on={"queue": "alerts", option: "{order}"}, delivery_limit=1)
    with jobs.testing() if is_testing else working(jobs, "default") as recorded:
        for order in 1, 2, 1:
            job = charge.enqueue(order)
            if is_testing:
                with pytest.raises(Retry):
                    recorded.drain(queue="default")
            wait_until_dead(job)
    [line] = [text for text in caplog.messages if "dropped" in text]
    assert job.id in line
    assert option in line
