"""A result agrees with the queue, whatever the middleware, the worker and the cache do."""

import json
import threading
from contextlib import contextmanager
from functools import wraps
from unittest.mock import AsyncMock

import django_in_process as here
import pytest
from django.core.cache import cache
from django.core.cache.backends.locmem import LocMemCache
from django_in_process import receiving, working
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.client.client import BaseClient
from raftq.client.producing.outgoing import SentBatch
from raftq.contrib.django import declared, fates, record_stores
from raftq.contrib.django.api import base, signals
from raftq.contrib.django.fates import TaskEnded

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured


gate = threading.Event()


def passing_on(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def with_context(context):
    return context.attempt


@passing_on
def echo_function(word):
    if word == "rejected":
        raise LookupError
    if word == "dropped":
        raise EOFError
    if word == "early":
        here.calls.put("started")
        gate.wait(60)
    return word


@pytest.fixture
def echo(monkeypatch, configured):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    monkeypatch.setattr(fates, "ASK_SECONDS", 60)
    monkeypatch.setattr(record_stores, "WRITE_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr(record_stores.writer_of("default"), "_is_failing", False)
    cache.clear()
    with configured(results="default", queue_options={"delivery_limit": 2}):
        yield base.task(echo_function)


@pytest.fixture
def queue(prefix):
    return f"{prefix}default"


@contextmanager
def guard(message):
    if b"refused" in message.body:
        raise PermissionError
    if b"early" in message.body:
        message.ack()
    try:
        yield
    except EOFError:
        message.ack()
        raise
    except LookupError:
        message.nack(reject=True)
        raise
    if b"uncommitted" in message.body:
        raise OSError
    if b"vetoed" in message.body:
        message.nack(reject=True)


def seen(result):
    result.refresh()
    return result.status, *(error.exception_class for error in result.errors)


def without_the_queue(monkeypatch, error):
    async def fail(*_, **__):
        raise error

    monkeypatch.setattr(BaseClient, "message_status", fail)


def test_middleware_has_the_last_word(echo, client, queue, monkeypatch):
    words = "dropped", "refused", "rejected", "uncommitted", "vetoed"
    results = [echo.enqueue(word) for word in words]
    with working("--middleware", f"{__name__}:guard"):
        until(lambda: client.describe_queue(queue).dead == 4)
    outcomes = [
        ("FAILED", EOFError),
        ("FAILED", PermissionError, PermissionError),
        ("FAILED", LookupError),
        ("FAILED", OSError, OSError),
        ("FAILED", TaskEnded),
    ]
    assert [seen(result) for result in results] == outcomes
    client.redrive(queue)
    assert [seen(result)[0] for result in results] == ["FAILED", *["READY"] * 4]
    without_the_queue(monkeypatch, raftq.UnsupportedVersion("old"))
    assert [seen(result) for result in results] == outcomes


def test_a_task_that_middleware_acknowledges_first_still_runs(echo, client, queue):
    result = echo.enqueue("early")
    gate.clear()
    with working("--middleware", f"{__name__}:guard"):
        here.called()
        until(lambda: client.describe_queue(queue).settled and seen(result) == ("RUNNING",))
        gate.set()
    assert (*seen(result), result.return_value) == ("SUCCESSFUL", "early")


def test_a_postponed_task_is_ready_and_ends_its_attempt(echo, monkeypatch):
    result = echo.enqueue("x", language="de")
    statuses = []

    def note(task_result, **_):
        statuses.append(task_result.status)

    with receiving(signals.task_started, note), receiving(signals.task_finished, note), working():
        until(lambda: statuses)
    assert statuses[:2] == ["RUNNING", "READY"]
    without_the_queue(monkeypatch, raftq.UnsupportedVersion("old"))
    assert seen(result) == ("READY",)


def test_a_task_with_a_context_leaves_prefetching_on(echo, client, queue):
    base.task(takes_context=True)(with_context)
    for _ in range(3):
        echo.enqueue("x")
    with working() as worker:
        until(lambda: client.describe_queue(queue).settled == 3)
    assert worker._policy.fetches_ahead


def test_a_task_that_no_worker_sees_end(echo, client, queue):
    dead = echo.enqueue("dead")
    [message] = client.receive(queue, wait=60)
    assert seen(dead) == ("READY",)
    message.nack(reject=True, reason="by hand")
    assert seen(dead) == ("FAILED", TaskEnded)
    assert "by hand" in dead.errors[0].traceback
    client.redrive(queue)
    assert seen(dead) == ("READY",)
    client.purge_queue(queue)
    assert seen(dead) == ("FAILED", TaskEnded)
    client.delete_queue(queue, force=True)
    client.create_queue(queue)
    client.send(queue, b"another")
    client.receive(queue, wait=60)[0].ack()
    assert seen(dead) == ("READY",), "the position belongs to another message now"


def test_a_dead_letter_that_is_sent_again_is_seen_to_run(echo, client, queue, prefix):
    result = echo.enqueue("early")
    [message] = client.receive(queue, wait=60)
    message.nack(reject=True)
    key = f"raftq:result:{prefix}:{result.id}"
    failure = {"status": "FAILED", "delivery_count": 2, "last_attempted_at": 1.0}
    cache.set(key, json.dumps(json.loads(cache.get(f"{key}:enqueued")) | failure))
    client.send(queue, message.body, headers=message.headers)
    gate.clear()
    with working():
        try:
            here.called()
            until(lambda: seen(result) == ("RUNNING",))
        finally:
            gate.set()
    assert seen(result) == ("SUCCESSFUL",)


@pytest.mark.parametrize("has_run", [False, True])
def test_a_result_from_before_a_restore_takes_no_other_task_s_status(echo, client, queue, prefix, has_run):
    result = echo.enqueue("x")
    client.receive(queue, wait=60)[0].nack(reject=True)
    key = f"raftq:result:{prefix}:{result.id}"
    record = json.loads(cache.get(f"{key}:enqueued"))
    if has_run:
        position = record["position"] | {"batch": None}
        cache.set(key, json.dumps(record | {"status": "SUCCESSFUL", "position": position}))
    # Make it the record of another task, which had the same position in another cluster.
    batch = SentBatch(*record["position"]["batch"])
    record["position"]["batch"] = batch._replace(cluster=1 << 127, checksum=1)
    cache.set(f"{key}:enqueued", json.dumps(record))
    assert seen(result) == ("SUCCESSFUL" if has_run else "READY",)


def test_a_restored_queue_tells_what_has_become_of_a_task(echo, cluster, client, queue, tmp_path):
    def backup(action, *flags):
        command = ["backup", action, str(tmp_path / "backup"), "--url", cluster.url, *flags]
        done = CliRunner().invoke(app, command)
        assert done.exit_code == 0, done.output

    result = echo.enqueue("x")
    backup("create")
    client.delete_queue(queue, force=True)
    backup("restore", "--queue", queue)
    assert seen(result) == ("READY",)
    client.purge_queue(queue)
    assert seen(result) == ("FAILED", TaskEnded)


def test_a_duplicate_does_not_take_a_result_from_a_deleted_queue(echo, configured, client, queue, monkeypatch):
    with configured(results="default", tasks={echo.module_path: {"dedup_id": "same"}}):
        old = echo.enqueue("old")
        with working():
            until(lambda: seen(old) == ("SUCCESSFUL",))
        client.delete_queue(queue, force=True)
        echo.enqueue("new")
        duplicate = echo.enqueue("new")
        assert seen(duplicate) == ("READY",)
        monkeypatch.setattr(fates, "_OUTAGE_SECONDS", 0)
        monkeypatch.setattr(fates, "_failed_at", {})
        with monkeypatch.context() as outage:
            outage.setattr(BaseClient, "message_status", AsyncMock(side_effect=raftq.Timeout()))
            assert seen(duplicate) == ("READY",)
        with working():
            until(lambda: seen(duplicate) == ("SUCCESSFUL",))
        assert duplicate.return_value == "new"
        client.delete_queue(queue, force=True)
        first, never_run = echo.enqueue("newest"), echo.enqueue("newest")
        client.delete_queue(queue, force=True)
        assert seen(never_run) == seen(first) == ("READY",)


def test_an_abandoned_task_of_an_older_worker_is_ready(echo, client, queue, prefix):
    result = echo.enqueue("x")
    [message] = client.receive(queue, wait=60)
    key = f"raftq:result:{prefix}:{result.id}"
    record = json.loads(cache.get(f"{key}:enqueued")) | {"status": "RUNNING", "delivery_count": 1}
    del record["position"]
    cache.set(key, json.dumps(record))
    assert seen(result) == ("RUNNING",)
    message.nack(count=False)
    assert seen(result) == ("READY",)


@pytest.mark.parametrize("error", [raftq.Timeout("down"), raftq.UnsupportedVersion("old")])
def test_the_record_serves_without_the_queue(echo, client, queue, monkeypatch, error):
    result = echo.enqueue("x")
    with working():
        until(lambda: client.describe_queue(queue).settled)
    without_the_queue(monkeypatch, error)
    assert (*seen(result), result.return_value) == ("SUCCESSFUL", "x")


def test_a_reader_needs_no_url(echo, configured, monkeypatch):
    result = echo.enqueue("x")
    monkeypatch.delenv("RAFTQ_URL", raising=False)
    with configured(results="default", url=None):
        assert seen(result) == ("READY",)


def test_a_value_that_the_cache_refuses_holds_nothing_up(echo, client, queue, monkeypatch):
    store = LocMemCache.set
    refused = []

    def store_small(cache, key, value, seconds):
        if '"return_value": "large"' in value:
            refused.append(value)
            raise OSError("too large")
        store(cache, key, value, seconds)

    monkeypatch.setattr(LocMemCache, "set", store_small)
    large, small = echo.enqueue("large"), echo.enqueue("small")
    with working():
        until(lambda: client.describe_queue(queue).settled == 2)
    assert len(refused) == record_stores._REFUSALS_MAX
    assert seen(large) == ("SUCCESSFUL", raftq.MessageTooLarge)
    with pytest.raises(ValueError, match="not stored"):
        _ = large.return_value
    assert (*seen(small), small.return_value) == ("SUCCESSFUL", "small")


def test_a_later_success_replaces_one_that_was_not_acknowledged(echo, client, queue, prefix):
    result = echo.enqueue("x")
    client.receive(queue, wait=60)[0].nack()
    key = f"raftq:result:{prefix}:{result.id}"
    success = {"status": "SUCCESSFUL", "return_value": "rolled back", "delivery_count": 1}
    cache.set(key, json.dumps(json.loads(cache.get(f"{key}:enqueued")) | success))
    assert seen(result) == ("READY",)
    with working():
        until(lambda: client.describe_queue(queue).settled)
    assert (*seen(result), result.return_value) == ("SUCCESSFUL", "x")


@pytest.mark.parametrize("raises", [False, True])
def test_a_locked_cache_loses_no_result(echo, client, queue, monkeypatch, raises):
    results = [echo.enqueue(str(number)) for number in range(5)]
    unlocked, store = threading.Event(), LocMemCache.set

    def store_once_unlocked(*given):
        if not unlocked.wait(0 if raises else 60):
            raise OSError("locked")
        store(*given)

    monkeypatch.setattr(LocMemCache, "set", store_once_unlocked)
    with working():
        until(lambda: record_stores.writer_of("default").stalled_seconds() > 1.2)
        assert client.describe_queue(queue).settled == 0
        unlocked.set()
        until(lambda: client.describe_queue(queue).settled == 5)
    assert [result.refresh() or result.return_value for result in results] == [*map(str, range(5))]


def test_a_task_is_not_acknowledged_while_the_cache_is_down(echo, client, queue, monkeypatch, caplog):
    result, store = echo.enqueue("x"), LocMemCache.set
    is_up = threading.Event()
    monkeypatch.setattr(LocMemCache, "set", lambda *given: store(*given) if is_up.is_set() else 1 / 0)
    monkeypatch.setattr(record_stores, "WRITE_TIMEOUT_SECONDS", 0.01)
    with working() as worker:
        until(lambda: caplog.text.count("cannot write to the cache") >= 3)
        assert client.describe_queue(queue).in_flight == 1
        is_up.set()
        until(lambda: client.describe_queue(queue).settled)
    assert (*seen(result), result.return_value, worker.stats.succeeded) == ("SUCCESSFUL", "x", 1)


def test_a_duplicate_keeps_its_result_when_a_restored_queue_forgets_the_task(
    echo, configured, cluster, client, queue, tmp_path, monkeypatch
):
    where = [str(tmp_path / "backup"), "--url", cluster.url]
    with configured(results="default", tasks={echo.module_path: {"dedup_id": "same"}}):
        original = echo.enqueue("original")
        with working():
            until(lambda: seen(original) == ("SUCCESSFUL",))
        assert CliRunner().invoke(app, ["backup", "create", *where]).exit_code == 0
        client.delete_queue(queue, force=True)
        assert CliRunner().invoke(app, ["backup", "restore", *where, "--queue", queue]).exit_code == 0
        duplicate = echo.enqueue("duplicate")
        monkeypatch.setattr(BaseClient, "message_status", AsyncMock(return_value=[fates.UNKNOWN]))
        assert seen(duplicate) == ("SUCCESSFUL",)
        assert duplicate.return_value == "original"


def test_a_record_cannot_fetch_the_error_of_another_applications_task(echo, client, prefix):
    def status_in(name, owner):
        queue = client.create_queue(prefix + name, labels={"raftq-jobs": owner})
        client.send(queue.name, b"task")
        client.receive(queue.name, wait=30)[0].nack(reject=True, reason="private")
        position = fates.TaskPosition(queue=queue.name, queue_id=queue.id, partition=0, offset=0)
        return echo.get_backend()._status_at(position)

    assert status_in("former", prefix).error == "private"
    assert status_in("eu.default", prefix + "eu.") == fates.UNKNOWN
