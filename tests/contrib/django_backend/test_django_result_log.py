"""`"results": True` keeps results in the cluster."""

import threading
import time
from datetime import timedelta

import django_in_process as here
import pytest
from django.core import checks
from django.utils import timezone
from django_in_process import called, calls, working
from support.waiting import until

import raftq
from raftq.contrib.django import declared, task_results
from raftq.contrib.django.api import InvalidTask, TaskResultDoesNotExist, base
from raftq.contrib.django.task_records import decode_record, encode_record, record_of
from raftq.jobs.calls.format import Call

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured

gate = threading.Event()


def work_function(context, word):
    if word == "flaky" and context.attempt == 1:
        raise OSError
    if word == "gated":
        calls.put("started")
        gate.wait(60)
    return "x" * 2_000_000 if word == "large" else word


@pytest.fixture
def work(monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    gate.clear()
    yield base.task(takes_context=True)(work_function)
    gate.set()


def seen(result):
    fresh = result.task.get_result(result.id)
    try:
        value = fresh.return_value
    except ValueError:
        value = "lost" if fresh.status == "SUCCESSFUL" else None
    return fresh.status, value, *(error.exception_class for error in fresh.errors)


def test_a_result_follows_its_task(configured, work, client, prefix):
    tasks = {work.module_path: {"dedup_id": "{word}"}}
    with configured(results=True, results_ttl="2h", tasks=tasks):
        assert checks.run_checks() == []
        results = [work.enqueue(word) for word in ("flaky", "large", "flaky")]
        assert seen(results[0]) == ("READY", None)
        with working("--backoff=0"):
            until(lambda: client.describe_queue(f"{prefix}default").settled == 2)
            gated = work.enqueue("gated")
            called()
            until(lambda: seen(gated) == ("RUNNING", None))
            gate.set()
        assert seen(gated) == ("SUCCESSFUL", "gated")
        assert seen(results[0]) == ("SUCCESSFUL", "flaky", OSError)
        until(lambda: seen(results[2]) == seen(results[0]))
        assert seen(results[1]) == ("SUCCESSFUL", "lost", raftq.MessageTooLarge)
        with pytest.raises(TaskResultDoesNotExist):
            work.get_result("0" * 32)
    assert client.get_queue(f"{prefix}raftq-results").options["retain_seconds"] == 7_200


@pytest.mark.parametrize("queues", [("default", "mail"), ()])
def test_a_task_that_outwaits_its_record_is_ready(configured, work, client, prefix, queues):
    log = f"{prefix}raftq-results"
    with configured(queues, results=True, results_ttl="1s"):
        later = work.using(queue_name="mail", run_after=timezone.now() + timedelta(days=2))
        cancelled, waiting = later.enqueue("cancelled"), later.enqueue("waiting")
        until(lambda: not task_results._unwritten.get((prefix, waiting.id)))
        client.cancel(f"{prefix}mail", [(0, 0)])
        client.delete_queue(log, force=True)  # A node looks for expired records only now and then.
        time.sleep(1)
        found = work.get_result(waiting.id)
        assert (found.status, found.args, found.task.queue_name) == ("READY", ["waiting"], "mail")
        with pytest.raises(TaskResultDoesNotExist):
            work.get_result(cancelled.id)


def test_a_task_waits_for_its_result_to_be_stored(configured, work, client, prefix, caplog):
    log = f"{prefix}raftq-results"
    with configured(results=True):
        result = work.enqueue("plain")
        until(lambda: log in [each.name for each in client.list_queues()])
        client.update_queue(log, max_message_bytes=10)
        with working():
            until(lambda: "wait until their results are stored" in caplog.text)
            assert client.describe_queue(f"{prefix}default").in_flight == 1
            client.update_queue(log, max_message_bytes="1MiB")
            until(lambda: client.describe_queue(f"{prefix}default").settled)
        assert seen(result)[0] == "SUCCESSFUL"


def test_a_task_that_cannot_be_stopped_has_failed(configured, work, client, prefix):
    tasks = {work.module_path: {"delivery_limit": 1}}
    with configured(results=True, tasks=tasks):
        result = work.enqueue("gated")
        with working("--max-handling-time=100ms"):
            called()
            until(lambda: client.describe_queue(f"{prefix}default").dead)
            gate.set()
        assert seen(result) == ("FAILED", None, TimeoutError)


def test_a_burst_ends_by_itself(configured, work):
    with configured(results=True):
        result = work.enqueue("plain")
        with working("--burst") as worker:
            until(lambda: worker._deadline.is_started)
        assert seen(result) == ("SUCCESSFUL", "plain")


@pytest.mark.parametrize(
    "stored",
    [
        "raftq.calls.format.MalformedTask",
        "raftq.calls.format.UnknownTask",
        "raftq.contrib.django.declared.UnknownTask",
        "raftq.contrib.django.messages.MalformedTask",
        "raftq.jobs.core.calls.MalformedTask",
        "raftq.jobs.core.calls.UnknownTask",
    ],
)
def test_a_stored_error_finds_its_class_by_the_path_of_any_release(configured, work, stored):
    with configured(results=True):
        result = work.enqueue("plain")
        record = record_of(result, Call(task=work.module_path))
        record.errors.append((stored, ""))
        [error] = task_results._result_of(decode_record(encode_record(record)), result.id, "default").errors
    assert error.exception_class.__name__ == stored.rpartition(".")[2]


def test_the_error_of_an_encrypted_task_s_template_quotes_no_value(configured, work, prefix):
    tasks = {work.module_path: {"key": lambda word: {}[word]}}
    keys = {f"{prefix}default": bytes(32)}
    with configured(tasks=tasks, encryption_keys=keys), pytest.raises(InvalidTask) as refusal:
        work.enqueue("card-4111")
    assert "does not fit the arguments: KeyError" in str(refusal.value)
    assert "4111" not in f"{refusal.value} {refusal.value.__cause__}"
    assert refusal.value.__cause__.__context__ is None


def test_a_site_without_the_key_creates_an_encrypted_log_beside_another(configured, work, client, prefix):
    client.create_queue(f"{prefix}raftq-failures", encrypted=True)
    results = f"{prefix}raftq-results"
    with configured(results=True):
        work.enqueue("plain")
        until(lambda: results in [queue.name for queue in client.list_queues()])
    assert client.get_queue(results).config["encrypted"]


def test_a_plain_log_gets_the_results_of_a_new_encrypted_queue_encrypted(configured, work, client, prefix):
    log = f"{prefix}raftq-results"
    client.create_queue(log, index_keys=True)
    with configured(results=True, encryption_keys={"*": bytes(32)}), working():
        result = work.enqueue("card-4111")
        until(lambda: seen(result) == ("SUCCESSFUL", "card-4111"))
    stored = client.read_key(log, f"django:{result.id}".encode()).messages
    assert stored
    assert not any(b"card-4111" in each.body for each in stored)
