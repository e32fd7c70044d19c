"""Jobs on a real cluster, with the worker on a thread of this process."""

import asyncio
import functools
import json
import math
import threading
import time
import urllib.request
from contextlib import contextmanager
from queue import SimpleQueue

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app as command_line
from raftq.embedded import Node
from raftq.jobs import JobFailed, JobNotFound, Jobs, Retry, current

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

WAIT = 60


def echo(value):
    return value


async def echo_later(value):
    await asyncio.sleep(0)
    return value


def burst(jobs, **options):
    worker = jobs.worker(burst=True, **options)
    worker.run()
    return worker.stats


def failure_of(job):
    with pytest.raises(JobFailed) as failed:
        job.result(timeout=WAIT)
    return failed.value


@pytest.mark.parametrize("function", [echo, echo_later])
def test_another_process_finds_a_job_and_its_result(create, client, prefix, function):
    jobs, reader = create(), create()
    value = {"é\ud800": [2**80, math.inf, None]}
    job = jobs.task(keep_result=True)(function).enqueue(value)
    found = reader.get(job.id)
    assert (found.task, found.status().state) == (job.task, "ready")
    with pytest.raises(raftq.Timeout, match="it is ready"):
        found.result(timeout=0)
    assert burst(jobs).succeeded == 1
    assert found.result(timeout=0) == reader.get(job.id).result() == job.result() == value
    assert (found.status().state, found.cancel()) == ("acked", False)
    options = client.get_queue(f"{prefix}default").options
    assert (options["delivery_limit"], options["backoff"], options["priorities"]) == (70, 0.5, 10)


def test_the_async_twins_work_on_any_loop(jobs):
    task = jobs.task(keep_result=True)(echo)

    async def enqueue():
        return await asyncio.gather(*map(task.aenqueue, range(50)))

    async def finish(sent):
        found = [await jobs.aget(job.id) for job in sent]
        assert await found[0].acancel()
        assert (await found[0].astatus()).reason == "cancelled"
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(found[1].aresult(), 0.01)
        with working(jobs):
            return [await job.aresult(timeout=WAIT) for job in found[1:]]

    sent = asyncio.run(enqueue())
    assert asyncio.run(finish(sent)) == list(range(1, 50))
    assert failure_of(sent[0]).reason == "cancelled"


def test_a_stale_or_guessed_id_finds_nothing(jobs, client, prefix):
    kept, plain = jobs.task(keep_result=True)(echo), jobs.task(echo_later)
    done = kept.enqueue(1)
    burst(jobs)
    waiting = plain.enqueue(2)
    queue, _, _, token = done.id.split(":")
    wrong = [f"{queue}:0:1:{token}", f"{queue}:7:0:{token}", f"{queue}:0:99:{token}"]
    wrong += [f"{queue}:0:0:{'0' * 32}", f"{prefix}gone:0:0:{token}", f"{prefix}raftq-results:0:0:x"]
    for text in (*wrong, "", "a:b", f"{queue}:0:{10**30}:x", f"{queue}:0:0:\ud800", "x:0:0:x", None):
        with pytest.raises(JobNotFound):
            jobs.get(text)
    found = jobs.get(waiting.id)
    client.delete_queue(queue, force=True)
    successors = [plain.enqueue(3), plain.enqueue(4)]
    assert (found.cancel(), waiting.cancel(), found.status().state) == (False, False, "unknown")
    assert [job.status().state for job in successors] == ["ready", "ready"]
    with pytest.raises(JobNotFound):
        jobs.get(waiting.id)
    with pytest.raises(JobNotFound):
        waiting.result()
    assert (jobs.get(done.id).result(), done.status().state) == (1, "acked")


def test_without_keep_result_a_job_only_reports_its_end(jobs, client, prefix):
    @jobs.task(reject_on=ValueError)
    def check(number) -> None:
        if number < 0:
            raise ValueError("negative")

    @jobs.task
    def forgotten() -> int:
        return 1

    good, bad, lost = check.enqueue(1), check.enqueue(-1), forgotten.enqueue()
    burst(jobs)
    assert good.result() is None
    assert (failure_of(bad).reason, failure_of(bad).error) == ("rejected", "ValueError: negative")
    with pytest.raises(JobNotFound, match="keep_result=True"):
        lost.result()
    assert f"{prefix}raftq-results" not in [each.name for each in client.list_queues()]


@pytest.mark.parametrize("has_own_limit", [False, True])
def test_a_dead_job_keeps_its_error_when_the_queue_does_not(create, client, prefix, has_own_limit):
    limit = {"delivery_limit": 2}
    jobs = create(queue_options={"dead_letter_queue": f"{prefix}dead", **({} if has_own_limit else limit)})

    @jobs.task(keep_result=True, backoff="1ms", **(limit if has_own_limit else {}))
    async def call_the_bank():
        raise OSError(f"attempt {current().attempt}\n") from KeyError("the cause")

    job = call_the_bank.enqueue()
    with working(jobs):
        until(lambda: job.status().reason == "forwarded")
    failure = failure_of(job)
    assert (failure.job_id, failure.error) == (job.id, "OSError: attempt 2\n")
    assert "in call_the_bank" in failure.traceback
    assert "the cause" in failure.traceback
    assert str(failure).isprintable()
    client.delete_queue(f"{prefix}default", force=True)
    reason = "rejected" if has_own_limit else "delivery_limit"
    assert jobs.get(job.id).status() == raftq.MessageStatus("dead", reason, failure.error)


def test_a_job_gets_its_result_after_a_retry_from_a_dead_letter_queue(create, cluster, client, prefix):
    jobs = create(queue_options={"dead_letter_queue": f"{prefix}dead"})
    divisors = [2, 0]
    job = jobs.task(name="divide", keep_result=True, delivery_limit=1)(lambda: 6 // divisors.pop()).enqueue()
    with working(jobs):
        until(lambda: job.status().reason == "forwarded")
        retried = CliRunner().invoke(command_line, ["job", "retry", job.id, "--url", cluster.url])
        assert "retried 1 job" in retried.output
        until(lambda: job.status().state == "acked")
    assert job.result(timeout=WAIT) == jobs.get(job.id).result(timeout=WAIT) == 3
    client.delete_queue(f"{prefix}default", force=True)
    assert jobs.get(job.id).status().state == "acked"
    assert jobs.get(job.id).result(timeout=WAIT) == 3


def test_a_redriven_job_gets_its_result(jobs, client, prefix):
    outcomes = iter([ValueError(), "repaired"])

    @jobs.task(keep_result=True, reject_on=(ValueError,))
    def repaired():
        if isinstance(outcome := next(outcomes), Exception):
            raise outcome
        return outcome

    job = repaired.enqueue()
    with working(jobs):
        failure_of(job)
        client.redrive(f"{prefix}default")
        assert job.result(timeout=WAIT) == "repaired"


@pytest.mark.parametrize("kind", ["object", "large"])
def test_a_value_that_cannot_be_stored_repeats_no_work(jobs, kind):
    @jobs.task(keep_result=True)
    def produce():
        return object() if kind == "object" else "x" * 2_000_000

    job = produce.enqueue()
    assert burst(jobs).succeeded == 1
    assert (job.status().state, failure_of(job).reason) == ("acked", "unstorable_result")


def test_retry_sets_the_delay_and_may_count(jobs, cluster):
    attempts = []

    @jobs.task(delivery_limit=2, reject_on=Exception)
    def patient():
        attempts.append(current().attempt)
        if len(attempts) == 3:
            raise Retry(0)
        raise Retry("1h", count=len(attempts) > 3) from OSError("busy")

    job = patient.enqueue()
    for _ in range(2):
        assert burst(jobs).failed == 0
        assert job.status().until - cluster.now().timestamp() == pytest.approx(3_600, abs=120)
        cluster.advance("1h")
    with working(jobs):
        assert failure_of(job).error == "Retry: after 3600 s, because of OSError: busy"
    assert attempts == [1, 1, 1, 2]


def test_the_default_retries_outlast_half_an_hour_and_stay_frequent(jobs, cluster, caplog):
    @jobs.task
    def fails():
        raise OSError

    job = fails.enqueue()
    with working(jobs) as worker:
        while (status := until(job.status, every=0.005, holds=lambda it: it.state in {"delayed", "dead"})).until:
            cluster.advance(max(status.until - cluster.now().timestamp(), 0))
        assert failure_of(job).reason == "delivery_limit"
    assert worker.stats.failed == 70
    pauses = [each.retry_seconds for each in caplog.records if hasattr(each, "retry_seconds")]
    assert pauses[0] < 1
    assert max(pauses) <= 60
    assert sum(pauses) > 1_800


def test_using_changes_one_call(jobs, cluster):
    seen = []
    task = jobs.task(name="note", priority=-50)(lambda word: seen.append(word))  # noqa: PLW0108
    later = task.using(delay="10m").using(priority=100).enqueue("later")
    task.enqueue("low")
    task.using(priority=50).enqueue("high")
    task.enqueue("low again")
    burst(jobs)
    assert (seen, later.status().state) == (["high", "low", "low again"], "delayed")
    cluster.advance("10m")
    burst(jobs)
    assert seen[-1] == "later"


def test_a_key_orders_its_jobs_across_retries_and_holds_up_no_other(jobs, cluster):
    seen = []

    @jobs.task(key=lambda account, _: account, keep_result=True)
    def book(account, step):
        if step == "first" and current().attempt == 1:
            raise Retry("1h")
        seen.append((account, step))

    for call in ("a", "first"), ("a", "second"), (None, "first"), (None, "free"), ("b", "free"):
        book.enqueue(*call)
    burst(jobs, concurrency=4)
    assert sorted(seen, key=str) == [("b", "free"), (None, "free")]
    cluster.advance("1h")
    burst(jobs, concurrency=4)
    assert [step for account, step in seen if account == "a"] == ["first", "second"]


def test_a_duplicate_is_the_same_job(create):
    jobs = create(queue_options={"partitions": 3})
    task = jobs.task(keep_result=True, dedup_id="{value}")(echo)
    first, other, again = task.enqueue(1), task.enqueue(2), task.enqueue(1)
    assert first.id == again.id != other.id
    assert burst(jobs).succeeded == 2
    assert create().get(task.enqueue(1).id).result() == again.result() == 1


@pytest.mark.usefixtures("known_schedules")
def test_a_schedule_makes_one_job_of_a_tick(jobs):
    ids = []

    @jobs.task(every="30m", keep_result=True, queue="reports")
    def report():
        ids.append(current().id)
        return current().message.timestamp

    burst(jobs)
    burst(jobs)
    ticks = [jobs.get(each).result() for each in ids]
    assert len(ticks) == len(set(ticks)) > 0


def test_a_job_waits_for_a_worker_that_fits_it(create, client, prefix, caplog):
    def traced(function):
        return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))  # noqa: PLW0108

    new, old = create(), create()
    declare = functools.partial(new.task, keep_result=True, delivery_limit=1)
    sent = [declare(name=name)(echo).enqueue(name) for name in ("new", "more", "fewer", "wrapped")]
    old.task(name="more")(lambda: None)
    old.task(name="fewer")(lambda value, unit: None)
    old.task(name="wrapped")(traced(lambda: None))
    client.send(f"{prefix}default", b"not a task")
    with working(old) as worker:
        until(lambda: all(job.status().delivery_count > 1 for job in sent))
    assert worker.stats.failed == client.describe_queue(f"{prefix}default").dead == 1
    assert "'new' is not declared in this worker" in caplog.text
    with working(new):
        assert [job.result(timeout=WAIT) for job in sent] == ["new", "more", "fewer", "wrapped"]


def test_a_job_that_no_worker_knows_fails_in_the_end(create):
    job = create().task(keep_result=True, delivery_limit=1)(echo).enqueue(1)
    burst(create(unknown_task_timeout=0))
    assert "UnknownTask" in failure_of(job).traceback


def test_the_senders_promise_of_a_result_binds_an_older_worker(create):
    job = create().task(keep_result=True)(echo).enqueue(1)
    older = create()
    older.task(echo)
    burst(older)
    assert job.result() == 1


def test_middleware_has_the_last_word(jobs, client, prefix):
    @contextmanager
    def guard(message):
        [word] = json.loads(message.body)["args"]
        assert current().message is message
        try:
            yield
        except EOFError:
            message.ack()
            raise
        if word == "uncommitted":
            raise OSError("the commit has failed")
        if word == "vetoed":
            message.nack(reject=True)

    @jobs.task(keep_result=True, reject_on=OSError)
    def work(word):
        if word == "dropped":
            raise EOFError
        return word

    sent = [work.enqueue(word) for word in ("uncommitted", "vetoed", "dropped")]
    burst(jobs, middleware=[guard])
    errors = ["OSError: the commit has failed", "the application has rejected its message", "EOFError"]
    assert [failure_of(job).error for job in sent] == errors
    client.delete_queue(f"{prefix}default", force=True)
    assert [failure_of(job).error for job in sent] == errors


@pytest.mark.parametrize("limit", ["soft_time_limit", "max_handling_time"])
def test_an_async_task_is_cancelled_at_its_limit(jobs, limit):
    cleaned = []

    @jobs.task(keep_result=True, delivery_limit=1, **{limit: "50ms"})
    async def hangs():
        try:
            await asyncio.sleep(600)
        finally:
            cleaned.append(True)

    job = hangs.enqueue()
    burst(jobs)
    assert "0.05 s" in failure_of(job).error
    assert cleaned


def test_a_plain_task_that_outlives_its_limit_leaves_no_result(jobs, client, prefix, caplog):
    gate = threading.Event()
    job = jobs.task(name="stuck", keep_result=True, delivery_limit=1)(lambda: gate.wait(WAIT)).enqueue()
    with working(jobs, max_handling_time="50ms"):
        failure_of(job)
        gate.set()
    client.delete_queue(f"{prefix}default", force=True)
    assert failure_of(job).error == "handled for more than 0.05 s"
    assert "cannot stop stuck" in caplog.text


@pytest.mark.parametrize("concurrency", [1, 2])
def test_a_soft_limit_that_cannot_interrupt_is_refused(jobs, concurrency):
    jobs.task(soft_time_limit=1)(echo)
    with pytest.raises(raftq.InvalidArgument, match="main thread"):
        burst(jobs, concurrency=concurrency)


def test_a_job_is_not_acknowledged_while_its_result_is_refused(create, client, prefix, caplog):
    jobs = create(results_options={"max_messages": 1})
    log = f"{prefix}raftq-results"

    @jobs.task(keep_result=True, max_handling_time="30s")
    async def quick(value):
        return value

    sent = [quick.enqueue(number) for number in range(3)]
    client.send(log, b"fills the log")
    with working(jobs, timeout=1) as worker:
        until(lambda: "wait until their results are stored" in caplog.text)
        until(lambda: worker.stats.succeeded == 3)
        assert {job.status().state for job in sent} == {"in_flight"}
        client.delete_queue(log, force=True)
        until(lambda: client.describe_queue(f"{prefix}default").settled)
        client.update_queue(log, max_messages=None)
        assert [job.result(timeout=WAIT) for job in sent] == [0, 1, 2]


def test_results_are_encrypted_with_their_queue(create, cluster, prefix):
    keys = {f"{prefix}default": bytes(range(32))}
    jobs = create(encryption_keys=keys)
    job = jobs.task(keep_result=True)(echo).enqueue("secret")
    burst(jobs)
    assert create(encryption_keys=keys).get(job.id).result() == "secret"
    with cluster.client() as client:
        for name in ("default", "raftq-results"):
            with pytest.raises(raftq.AccessDenied):
                list(client.reader(prefix + name, follow=False))


def test_both_sides_read_their_keys_from_the_variable(create, client, prefix, monkeypatch):
    monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"{prefix}default={'ab' * 32},other={'cd' * 32}")
    jobs = create()
    job = jobs.task(keep_result=True)(echo).enqueue("secret")
    burst(jobs)
    assert create().get(job.id).result() == "secret"
    assert all(client.get_queue(prefix + name).options["encrypted"] for name in ("default", "raftq-results"))


def test_the_log_takes_no_key_that_its_readers_may_lack(create, prefix):
    keys = {f"{prefix}default": bytes(32), f"{prefix}audit": bytes(range(32))}
    jobs = create(encryption_keys=keys)
    job = jobs.task(keep_result=True)(echo).enqueue(1)
    with pytest.raises(raftq.AccessDenied, match="raftq-results"):
        burst(jobs)
    burst(jobs, encryption_keys=keys | {f"{prefix}raftq-results": bytes(32)})
    assert job.result() == 1


def test_a_new_encrypted_queue_leaves_the_others_working(create, prefix):
    create().task(keep_result=True)(echo).enqueue(1)
    jobs = create(encryption_keys={f"{prefix}cards": bytes(32)})
    job = jobs.task(keep_result=True)(echo).enqueue(2)
    burst(jobs)
    assert job.result() == 2


def test_an_id_in_another_applications_queue_finds_nothing(jobs, cluster, prefix):
    jobs.task(echo)
    with cluster.client(encryption_keys={f"{prefix}theirs": bytes(32)}) as owner:
        owner.create_queue(f"{prefix}theirs", encrypted=True)
        owner.send(f"{prefix}theirs", b"secret")
    with pytest.raises(JobNotFound):
        jobs.get(f"{prefix}theirs:0:0:x")


def test_a_log_that_would_remove_results_is_refused(jobs, client, prefix):
    client.create_queue(f"{prefix}raftq-results", index_keys=True, keep_last=1)
    with pytest.raises(raftq.InvalidArgument, match="keep_last"):
        jobs.task(keep_result=True)(echo).enqueue(1)


def test_an_exception_that_is_false_is_a_failure(jobs):
    class Problems(Exception):
        def __len__(self):
            return 0

    @jobs.task(reject_on=Problems)
    async def validate():
        raise Problems

    job = validate.enqueue()
    burst(jobs)
    assert failure_of(job).error == "Problems"


def test_a_stop_abandons_a_job_whose_result_is_not_stored(create, caplog):
    jobs = create(results_options={"max_message_bytes": 10})
    job = jobs.task(keep_result=True)(echo).enqueue(1)
    with working(jobs, shutdown_timeout=0) as worker:
        until(lambda: "wait until their results are stored" in caplog.text)
        assert sum(each.storing for each in worker._health.queues.values()) == 1
    assert worker.stats.abandoned == 1
    until(lambda: job.status().state == "ready")


def test_a_plain_log_of_results_refuses_new_encrypted_calls_and_stops_no_worker(create, client, prefix, caplog):
    client.create_queue(f"{prefix}raftq-results", index_keys=True)
    jobs = create(encryption_keys={"*": bytes(32)}, queue_options={"encrypted": True})
    task = jobs.task(keep_result=True)(echo)
    with pytest.raises(raftq.InvalidArgument, match="without encryption"):
        task.enqueue("secret")
    burst(jobs)
    assert "without encryption" in caplog.text


@pytest.mark.parametrize("declared", [{"encrypted": True}, {"ordering": "key"}, {"retain": "log"}])
def test_a_queue_of_another_kind_than_declared_takes_no_job_and_can_be_drained(create, client, prefix, declared):
    create().task(echo).enqueue("plain")
    jobs = create(encryption_keys={"*": bytes(32)}, queue_options=declared)
    task = jobs.task(echo)
    with pytest.raises(raftq.InvalidArgument, match="not as its options declare"):
        task.enqueue("secret")
    burst(jobs)
    queue = client.describe_queue(f"{prefix}default")
    assert (queue.depth, queue.settled) == (0, 1)


def test_a_burst_runs_what_its_jobs_enqueue_and_leaves_a_paused_queue(jobs, client, prefix):
    assert burst(jobs).succeeded == 0

    @jobs.task(queue="b")
    def ping(left):
        time.sleep(0.15)
        if left:
            pong.enqueue(left - 1)

    @jobs.task(queue="a")
    async def pong(left):
        await ping.aenqueue(left)

    paused = jobs.task(queue="paused")(echo).enqueue(1)
    client.pause_queue(f"{prefix}paused")
    ping.enqueue(2)
    assert (burst(jobs).succeeded, paused.status().state) == (5, "ready")


def test_metrics_and_logs_name_the_task(jobs, prefix, caplog):
    jobs.task(name='say "no"', reject_on=Exception)(lambda: 1 / 0).enqueue()
    with working(jobs, admin_listen="127.0.0.1:0") as worker:
        until(lambda: worker.stats.failed)
        sample = rf'raftq_worker_tasks_total{{outcome="failed",queue="{prefix}default",task="say \"no\""}} 1.0'

        def page():
            with urllib.request.urlopen(f"http://{worker.admin_address}/metrics") as response:
                return response.read().decode()

        until(page, holds=lambda text: sample in text)
    assert 'the handler failed on say "no"' in caplog.text


def test_a_service_embeds_its_node_and_its_worker(tmp_path):
    jobs, events = Jobs(), SimpleQueue()
    task = jobs.task(keep_result=True)(echo_later)

    @jobs.task
    async def endless():
        events.put("started")
        try:
            await asyncio.sleep(600)
        finally:
            events.put("cancelled")

    async def service():
        async with Node(data=tmp_path) as node:
            jobs.configure(node.url)
            worker = jobs.worker(shutdown_timeout=0)
            serving = asyncio.create_task(worker.serve())
            assert await (await task.aenqueue(7)).aresult(timeout=WAIT) == 7
            abandoned = await endless.aenqueue()
            assert await asyncio.to_thread(events.get, timeout=WAIT) == "started"
            worker.stop()
            await serving
            assert await asyncio.to_thread(events.get, timeout=WAIT) == "cancelled"
            assert (await abandoned.astatus()).error == ""
            await jobs.aclose()

    asyncio.run(service())


def test_the_connection_follows_the_variable(cluster, prefix, monkeypatch):
    jobs = Jobs(queue_prefix=prefix)
    task = jobs.task(echo)
    monkeypatch.setenv("RAFTQ_URL", "not a url")
    with pytest.raises(raftq.InvalidArgument):
        task.enqueue(1)
    monkeypatch.setenv("RAFTQ_URL", cluster.url)
    job = task.enqueue(1)
    monkeypatch.delenv("RAFTQ_URL")
    with pytest.raises(raftq.InvalidArgument):
        task.enqueue(1)
    assert job.status().state == "ready"
    jobs.close()


def test_a_blocking_call_on_the_loop_of_its_own_node_is_refused(jobs, create, tmp_path):
    async def main():
        async with Node(data=tmp_path) as node:
            embedded = create()
            embedded.configure(node.url)
            job = await embedded.task(name="idle")(lambda: None).aenqueue()
            with pytest.raises(raftq.InvalidArgument, match="await its async form"):
                job.result(timeout=1)
            assert (await asyncio.to_thread(job.status)).state == "ready"
            elsewhere = jobs.task(name="idle")(lambda: None).enqueue()
            assert elsewhere.status().state == "ready"
            await embedded.aclose()

    asyncio.run(main())


def test_a_list_of_dead_letters_tells_a_last_attempt_from_a_rejection(jobs, cluster, client, prefix):
    queue = f"{prefix}default"
    jobs.task(name="spare", delivery_limit=2)(lambda: None).enqueue()
    client.receive(queue, wait=60)[0].nack(reject=True)
    jobs.task(name="failing", delivery_limit=1)(lambda: 1 / 0).enqueue()
    jobs.worker(burst=True).run()
    listed = CliRunner().invoke(command_line, ["dead", "list", queue, "--url", cluster.url])
    assert "rejected: 2\n1 of the rejected had reached" in listed.output


def test_an_uncounted_retry_after_an_early_ack_is_a_failure(jobs):
    @jobs.task(name="task", keep_result=True)
    def task():
        current().message.ack()
        raise Retry(0, count=False)

    job = task.enqueue()
    with working(jobs):
        until(lambda: job.status().state not in {"ready", "in_flight"})
    with pytest.raises(JobFailed, match="Retry"):
        job.result(60)
