"""A result agrees with the queue, whatever the middleware, the worker and the cache do."""

import json
import threading
from contextlib import contextmanager

import django_in_process as here
import pytest
from django.core.cache import cache
from django.core.cache.backends.locmem import LocMemCache
from django_in_process import working
from waiting import until

import raftq
from raftq.contrib.django import cache_writer, declared
from raftq.contrib.django.api import base
from raftq.contrib.django.fates import TaskEnded

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured


def echo_function(word):
    if word == "rejected":
        raise LookupError
    return word


@pytest.fixture
def echo(monkeypatch, configured):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    with configured(results="default", queue_options={"delivery_limit": 2}):
        yield base.task(echo_function)


@pytest.fixture
def queue(prefix):
    return f"{prefix}default"


@contextmanager
def guard(message):
    if b"refused" in message.body:
        raise PermissionError
    try:
        yield
    except LookupError:
        message.nack(reject=True)
        raise
    if b"uncommitted" in message.body:
        raise OSError


def seen(result):
    result.refresh()
    return result.status, *(error.exception_class for error in result.errors)


def test_middleware_has_the_last_word(echo, client, queue):
    results = [echo.enqueue(word) for word in ("refused", "rejected", "uncommitted")]
    with working("--middleware", f"{__name__}:guard"):
        until(lambda: client.describe_queue(queue).dead == 3)
    assert [seen(result) for result in results] == [
        ("FAILED", PermissionError, PermissionError),
        ("FAILED", LookupError),
        ("FAILED", OSError, OSError),
    ]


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
    def fail(*_, **__):
        raise error

    result = echo.enqueue("x")
    with working():
        until(lambda: client.describe_queue(queue).settled)
    monkeypatch.setattr(raftq.Client, "message_status", fail)
    assert (*seen(result), result.return_value) == ("SUCCESSFUL", "x")


@pytest.mark.parametrize("raises", [False, True])
def test_a_locked_cache_loses_no_result(echo, client, queue, monkeypatch, raises):
    results = [echo.enqueue(str(number)) for number in range(20)]
    unlocked, store = threading.Event(), LocMemCache.set

    def store_once_unlocked(*given):
        if not unlocked.wait(0 if raises else 60):
            raise OSError("locked")
        store(*given)

    monkeypatch.setattr(LocMemCache, "set", store_once_unlocked)
    monkeypatch.setattr(cache_writer.writer_of("default"), "_is_failing", False)
    with working():
        until(lambda: cache_writer.writer_of("default")._stalled_seconds() > 1.2)
        assert client.describe_queue(queue).settled == 0
        unlocked.set()
        until(lambda: client.describe_queue(queue).settled == 20)
    assert [result.refresh() or result.return_value for result in results] == [*map(str, range(20))]


def test_a_stop_writes_what_is_pending(echo, client, queue, monkeypatch):
    result, store = echo.enqueue("x"), LocMemCache.set
    unlocked = threading.Event()
    monkeypatch.setattr(LocMemCache, "set", lambda *given: unlocked.wait(60) and store(*given))
    monkeypatch.setattr(cache_writer, "PATIENCE_SECONDS", 0.01)
    with working():
        until(lambda: client.describe_queue(queue).settled)
        (timer := threading.Timer(0.5, unlocked.set)).start()
    assert result.refresh() or result.return_value == "x"
    timer.join()
