"""Transactions, the options of tasks, results and deploys."""

import asyncio
import json
import threading
import time
from datetime import UTC, datetime, timedelta
from unittest import mock

import django
import django_in_process as here
import pytest
from asgiref.sync import async_to_sync
from django.core.cache.backends.db import DatabaseCache
from django.core.cache.backends.locmem import LocMemCache
from django.db import transaction
from django.test import TestCase, override_settings
from django_in_process import called, calls, receiving, working
from support.waiting import until

import raftq
from raftq.contrib.django import declared
from raftq.contrib.django.api import InvalidTask, TaskResultDoesNotExist, base, signals
from raftq.contrib.django.backend_queues import BackendQueues

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured

gate = threading.Event()


@base.task
def ship(order, region="eu"):
    return object() if order == "opaque" else [order, region]


@base.task(takes_context=True)
def charge(context, order, failures=0):
    if context.attempt <= failures:
        raise OSError(order)
    return context.attempt


@base.task
def held():
    calls.put("held")
    gate.wait(60)


def undeclared(order):
    return order


@pytest.fixture(autouse=True)
def isolated(monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    gate.clear()
    yield
    gate.set()


@pytest.fixture
def queue(prefix):
    return f"{prefix}default"


def drain(client, queue):
    found = []
    while messages := client.receive(queue, max_messages=100, wait=0):
        found += messages
        for each in messages:
            each.ack()
    return found


def orders(client, queue):
    return [json.loads(each.body)["args"][0] for each in drain(client, queue)]


def finished(result):
    until(lambda: result.refresh() or result.is_finished)
    return result


@pytest.mark.parametrize("using", ["default", "second"])
@pytest.mark.parametrize("enqueue", [ship.enqueue, async_to_sync(ship.aenqueue)], ids=["sync", "async"])
@pytest.mark.end_to_end
def test_a_task_is_sent_at_the_commit(configured, client, queue, using, enqueue):
    seen = []
    with (
        configured(enqueue_on_commit=True),
        receiving(signals.task_enqueued, lambda task_result, **_: seen.append(task_result.id)),
    ):
        first = enqueue("at once")
        with transaction.atomic(using):
            second = enqueue(order := ["kept"])
            order.clear()
            with transaction.atomic(using):
                enqueue("dropped")
                transaction.set_rollback(True, using)
            assert (orders(client, queue), seen) == (["at once"], [first.id])
    assert (orders(client, queue), seen) == ([["kept"]], [first.id, second.id])


@pytest.mark.parametrize("undone", [None, "default", "second"])
def test_every_database_must_commit(configured, client, queue, undone):
    client.create_queue(queue)
    with configured(enqueue_on_commit=True, results="default"):
        with transaction.atomic("second"):
            with transaction.atomic():
                (result := ship.enqueue(1)).refresh()
                transaction.set_rollback(undone == "default")
            assert not orders(client, queue)
            transaction.set_rollback(undone == "second", "second")
        assert orders(client, queue) == ([] if undone else [1])
        if undone:
            with pytest.raises(TaskResultDoesNotExist):
                result.refresh()


@pytest.mark.parametrize("is_outage", [False, True])
def test_a_failed_send_does_not_drop_the_commits_other_tasks(
    configured, client, prefix, monkeypatch, caplog, is_outage
):
    error = raftq.Timeout("down") if is_outage else raftq.MessageTooLarge("refused")
    send, results = BackendQueues.send, []

    def failing(self, queue, call, body, key, **options):
        if b'"fails"' in body:
            raise error
        return send(self, queue, call, body, key, **options)

    @transaction.atomic
    def view():
        mail = ship.using(queue_name="mail")
        results.extend(map(ship.enqueue, ["before", "fails", "after"]))
        for using in ("default", "second"):
            with transaction.atomic(using):
                mail.enqueue("rolled back")
                transaction.set_rollback(True, using)
        mail.enqueue("elsewhere")

    monkeypatch.setattr(BackendQueues, "send", failing)
    with configured(enqueue_on_commit=True), pytest.raises(type(error)):
        view()
    assert orders(client, f"{prefix}default") == (["before"] if is_outage else ["before", "after"])
    assert orders(client, f"{prefix}mail") == ["elsewhere"]
    assert [f"{each.id}, after" in caplog.text for each in results] == [False, True, is_outage]


def test_a_failed_send_drops_no_other_task_in_a_test_case(configured, client, queue, monkeypatch):
    send = BackendQueues.send

    def failing(self, queue, call, body, key, **options):
        if b'"fails"' in body:
            raise raftq.MessageTooLarge("refused")
        return send(self, queue, call, body, key, **options)

    monkeypatch.setattr(BackendQueues, "send", failing)
    with configured(enqueue_on_commit=True), transaction.atomic():
        with TestCase.captureOnCommitCallbacks() as callbacks:
            ship.enqueue("fails")
            ship.enqueue("after")
        with pytest.raises(raftq.MessageTooLarge):
            callbacks[0]()
        transaction.set_rollback(True)
    assert orders(client, queue) == ["after"]


def test_a_connection_that_another_library_has_patched_stays_so(configured, client, queue):
    connection = transaction.get_connection()
    run_hooks = connection.run_and_clear_commit_hooks
    with (
        configured(enqueue_on_commit=True),
        mock.patch.object(connection, "run_and_clear_commit_hooks", wraps=run_hooks) as patched,
    ):
        for order in (1, 2):
            with transaction.atomic():
                ship.enqueue(order)
    assert patched.call_count == 2
    assert orders(client, queue) == [1, 2]


def test_a_schedules_unknown_option_is_refused_with_the_valid_ones(configured):
    with configured(schedules={"sync": {"task": held.module_path, "lock": "k"}}):
        (error,) = ship.get_backend().check()
    assert "schedules['sync']: there is no option 'lock'; choose from task, " in error.msg


def test_a_bad_call_is_refused_before_the_commit(configured):
    options = {"tasks": {ship.module_path: {"key": "{region}"}}, "enqueue_on_commit": True}
    with configured(queue_options={"max_message_bytes": "4 KiB"}, **options), transaction.atomic():
        with pytest.raises(TypeError):
            ship.enqueue(object())
        with pytest.raises(raftq.MessageTooLarge):
            ship.enqueue("x" * 5_000)
        with pytest.raises(InvalidTask, match="at most 1024 bytes"):
            ship.enqueue(1, "x" * 2_000)
        with pytest.raises(raftq.InvalidArgument):
            ship.using(run_after=datetime(3000, 1, 1, tzinfo=UTC)).enqueue(1)


def test_it_is_sent_at_once_if_the_settings_say_so(configured, client, queue):
    with configured(enqueue_on_commit=False), transaction.atomic():
        async_to_sync(ship.aenqueue)(1)
        ship.enqueue(2)
        assert orders(client, queue) == [1, 2]


@pytest.mark.parametrize(
    ("key", "expected"), [("{region}-{order}", b"eu-7"), ("{0}", b"7"), (b"{", b"{"), (lambda order: order + 1, b"8")]
)
def test_a_key_comes_from_the_arguments(configured, client, queue, key, expected):
    with configured(tasks={ship.module_path: {"key": key}}):
        ship.enqueue(7)
        ship.enqueue(order=7)
    assert [each.key for each in drain(client, queue)] == [expected] * 2


@pytest.mark.skipif(django.VERSION[:2] == (6, 0), reason="Django 6.0 passes no options on")
def test_the_decorator_takes_options_and_the_settings_replace_them(configured, client, queue):
    for bad in ({"key": "{"}, {"key": "{x}"}, {"dedup_id": 1}, {"delivery_limit": 0}, {"backoff": "x"}):
        with pytest.raises(InvalidTask, match=next(iter(bad))):
            base.task(**bad)(undeclared)
    with pytest.raises(TypeError, match=r"'retries'.*delivery_limit"):
        base.task(retries=3)(undeclared)
    task = base.task(key="own-{order}")(undeclared)
    with configured():
        task.using(priority=1).enqueue(1)
    with configured(tasks={task.module_path: {"key": "set-{order}"}}):
        task.enqueue(2)
    assert [each.key for each in drain(client, queue)] == [b"own-1", b"set-2"]


@pytest.mark.parametrize(
    ("options", "keys"),
    [
        ({}, 1),
        ({"tasks": {held.module_path: {"key": "k"}}}, 3),
        ({"schedules": {"s": {"task": held.module_path, "every": 1, "key": "k"}}}, 3),
    ],
)
def test_tasks_without_a_key_share_one_unless_any_is_declared(configured, client, queue, options, keys):
    with configured(queue_options={"ordering": "key"}, **options):
        for order in range(3):
            ship.enqueue(order)
    assert len({each.key for each in drain(client, queue)}) == keys


def test_ticks_have_their_schedules_key_or_one_each(configured, client, queue):
    often = {"task": ship.module_path, "args": [7], "every": 0.1}
    schedules = {"keyed": often | {"key": "sync-{order}"}, "free": often}
    with configured(queue_options={"ordering": "key"}, schedules=schedules), working("-q", "mail"):
        until(lambda: client.describe_queue(queue).depth >= 6)
    keys = {name: [] for name in schedules}
    for each in drain(client, queue):
        keys[each.headers["raftq-schedule"]].append(each.key)
    assert set(keys["keyed"]) == {b"sync-7"}
    assert len(set(keys["free"]) - {None}) == len(keys["free"]) > 0


def test_duplicates_run_once_and_share_the_result(configured):
    tasks = {each.module_path: {"dedup_id": "{order}"} for each in (ship, charge)}
    tasks[held.module_path] = {"key": "k"}
    spread = {"ordering": "key", "partitions": 4}
    with configured(tasks=tasks, results="default", queue_options=spread), working() as worker:
        results = [*(ship.enqueue(1, region) for region in "abcd"), charge.enqueue(1)]
        assert [finished(each).return_value for each in results] == [*[[1, "a"]] * 4, 1]
    assert worker.stats.succeeded == 2


@pytest.mark.parametrize(("own", "attempts"), [(2, 2), (None, 3), (5, 5)])
def test_a_task_has_its_own_attempts_or_else_the_queues(configured, client, queue, own, attempts):
    client.create_queue(queue, delivery_limit=3)
    with configured(tasks={charge.module_path: {"delivery_limit": own}}, results="default"):
        result = charge.enqueue(1, failures=99)
        for _ in range(4):
            client.receive(queue, wait=60)[0].nack(count=False)
        with working() as worker:
            until(lambda: client.describe_queue(queue).dead)
        assert finished(result).status == "FAILED"
    assert [each.exception_class for each in result.errors] == [OSError] * attempts
    assert result.attempts == worker.stats.failed == attempts


def test_a_task_out_of_time_gets_its_backoff_and_ends_once(configured, client, queue):
    tasks = {held.module_path: {"backoff": "2h"}}
    seen = []
    with (
        configured(tasks=tasks, results="default"),
        receiving(signals.task_finished, lambda task_result, **_: seen.append(task_result.status)),
    ):
        result = held.enqueue()
        with working("--max-handling-time=300ms"):
            called()
            until(lambda: client.describe_queue(queue).delayed)
            gate.set()
        until(lambda: result.refresh() or result.errors)
    assert (result.status, result.errors[0].exception_class, seen) == ("READY", TimeoutError, ["FAILED"])
    assert client.describe_queue(queue).outlook.next_deadline > time.time() + 3_000


def test_a_result_follows_its_task(configured):
    with configured(results="default"):
        assert ship.get_backend().supports_get_result
        waiting, retried, opaque = held.enqueue(), charge.enqueue(1, 1), ship.enqueue("opaque")
        assert asyncio.run(held.aget_result(waiting.id)) == waiting
        with working():
            called()
            until(lambda: held.get_result(waiting.id).status == "RUNNING")
            gate.set()
            assert (finished(retried).return_value, retried.attempts, len(retried.errors)) == (2, 2, 1)
            assert retried.started_at < retried.last_attempted_at <= retried.finished_at
            assert finished(opaque).status == "SUCCESSFUL"
            with pytest.raises(ValueError, match="not stored"):
                _ = opaque.return_value
            assert opaque.errors[0].exception_class is TypeError
        for name in ("missing", "a b", 7, f"{waiting.id}:enqueued"):
            with pytest.raises(TaskResultDoesNotExist):
                ship.get_result(name)


def test_a_result_is_kept_for_its_ttl_after_it_is_due(configured, monkeypatch):
    monkeypatch.setattr(LocMemCache, "set", lambda *given: calls.put(given[-1]))
    with configured(results="default", results_ttl="1h"):
        ship.enqueue(1)
        ship.using(run_after=datetime.now(UTC) + timedelta(hours=9)).enqueue(1)
        assert (called(), called()) == (3_600, pytest.approx(36_000, abs=100))


def test_a_write_that_a_database_cache_drops_is_repeated(configured, monkeypatch):
    rows, tried = {}, set()

    def drop_first(_cache, key, value, _seconds):
        if value in tried:
            rows[key] = value
        tried.add(value)

    monkeypatch.setattr(DatabaseCache, "set", drop_first)
    monkeypatch.setattr(DatabaseCache, "get", rows.get)
    cache = {"BACKEND": "django.core.cache.backends.db.DatabaseCache"}
    with override_settings(CACHES={"default": cache}), configured(results="default"), working():
        assert finished(ship.enqueue(1)).return_value == [1, "eu"]


def test_an_unknown_task_waits_an_hour_without_spending_attempts(configured, client, queue):
    call, old = {"task": f"{__name__}.undeclared", "args": [1]}, time.time() - 3_700
    body, deferred = (json.dumps(call | {"run_after": due}).encode() for due in (None, time.time()))
    with configured(queue_options={"delivery_limit": 1}, results="default"), working() as worker:
        client.send(queue, body)
        client.send(queue, deferred, timestamp=old)
        client.send(queue, body, timestamp=old, headers={"raftq-schedule": "late"})
        overdue = client.send(queue, json.dumps(call | {"id": "overdue"}).encode(), timestamp=old)
        until(lambda: overdue.offset in [each.offset for each in client.dead_letters(queue)])
        result = finished(base.task(undeclared).get_result("overdue"))
        assert (result.status, result.errors[0].exception_class) == ("FAILED", declared.UnknownTask)
        until(lambda: client.describe_queue(queue).depth == 0)
    assert (worker.stats.succeeded, worker.stats.failed) == (3, 1)


def test_a_worker_warns_of_a_queue_that_differs(configured, client, queue, caplog):
    wanted = {"backoff": "2s", "delivery_limit": 7}
    with configured(queue_options=wanted), working():
        assert "WARNING" not in caplog.text
    client.update_queue(queue, delivery_limit=9)
    tasks = {ship.module_path: {"key": "k", "delivery_limit": 8}}
    with configured(queue_options=wanted, tasks=tasks), working():
        assert f"{queue!r} differs from the code: delivery_limit is 9, not 7." in caplog.text
        assert "ship cannot have its 8" in caplog.text
        assert "is not ordered by key" in caplog.text
