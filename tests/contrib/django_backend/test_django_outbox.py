"""The outbox on SQLite, what is logged without it, and the settings that the guide begins with."""

import asyncio
import json
import re
import signal
import socket
import threading
import time
import unittest
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import partial, wraps
from pathlib import Path

import django_in_process as here
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django import db
from django.core import checks
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import transaction
from django.db.models.functions import Now
from django.db.models.signals import post_delete, post_save
from django.test import TestCase, override_settings
from django.test.utils import CaptureQueriesContext
from django_in_process import called, calls, receiving, working
from support.waiting import until
from support.withheld_quorum import CONTENT, check_waits_for_quorum

import raftq
from raftq.contrib.django import declared
from raftq.contrib.django.api import InvalidTask, TaskResultDoesNotExist, base, signals
from raftq.contrib.django.backend_queues import BackendQueues, RecordEncryption
from raftq.contrib.django.enqueueing import OutgoingTask
from raftq.contrib.django.outbox import relay
from raftq.contrib.django.outbox import rows as databases
from raftq.contrib.django.outbox.models import OutboxTask
from raftq.contrib.django.outbox.rows import OutboxRows
from raftq.contrib.django.record_stores import LogRecords
from raftq.embedded import Node
from raftq.worker.soft_limits import SoftLimit

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured

DATABASE = "orders"
rows = OutboxTask.objects.using(DATABASE)
mail_server = {"is_up": False}


@base.task
def pack(order):
    calls.put(order)


@base.task
def send_mail():
    if not mail_server["is_up"]:
        raise ConnectionRefusedError


def with_session(function):
    return wraps(function)(lambda *args, **kwargs: function("session", *args, **kwargs))


@base.task
@with_session
def greet(session, user, template="welcome"):
    calls.put((session, user, template))


@pytest.fixture(scope="module", autouse=True)
def database(tmp_path_factory):
    """A file, because the relay's thread would not see a database in memory."""
    db.connections.settings[DATABASE]["NAME"] = tmp_path_factory.mktemp("outbox") / "db"
    db.connections[DATABASE].close()  # An earlier module may have opened the one in memory.
    call_command("migrate", database=DATABASE, verbosity=0)
    yield
    db.connections[DATABASE].close()


@pytest.fixture(autouse=True)
def isolated(monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    monkeypatch.setattr(relay, "_POLL_SECONDS", 0.05)
    # On a loaded machine, creating a queue can take longer than the real limit.
    monkeypatch.setattr("raftq.contrib.django.backend.SEND_SECONDS", 30.0)
    yield
    rows.all().delete()


@pytest.fixture
def with_outbox(configured):
    return lambda **options: configured(outbox=DATABASE, **options)


@pytest.fixture
def stored(client, prefix):
    """Take the orders that a queue delivers."""

    def stored(queue_name="default"):
        orders = []
        with suppress(raftq.QueueNotFound):
            while messages := client.receive(prefix + queue_name, max_messages=100, wait=0):
                for message in messages:
                    orders += json.loads(message.body)["args"]
                    message.ack()
        return orders

    return stored


@contextmanager
def failing(owner, name, error):
    def fail(*_, **__):
        raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, fail)
        yield


def outage():
    return failing(BackendQueues, "send", raftq.Timeout("down"))


def relay_once():
    return pack.get_backend().outbox_relays()[0].relay_due_rows()


def fail():
    raise ZeroDivisionError


@pytest.mark.parametrize("enqueue", [pack.enqueue, async_to_sync(pack.aenqueue)], ids=["sync", "async"])
def test_a_task_is_a_row_until_the_commit_has_sent_it(with_outbox, stored, enqueue):
    announced = []

    def announce(task_result, **_):
        announced.append(task_result.id)

    with with_outbox(), receiving(signals.task_enqueued, announce):
        first = enqueue("at once")
        with transaction.atomic(DATABASE):
            second = enqueue("kept")
            with transaction.atomic(DATABASE):
                enqueue("nested block")
                transaction.set_rollback(True, DATABASE)
            savepoint = db.connections[DATABASE].savepoint()
            enqueue("manual savepoint")
            transaction.savepoint_rollback(savepoint, DATABASE)
            assert [row.task_id for row in rows.all()] == [second.id]
            assert stored() == ["at once"]
        with transaction.atomic(DATABASE):
            enqueue("rolled back")
            transaction.set_rollback(True, DATABASE)
    assert stored() == ["kept"]
    assert announced == [first.id, second.id]
    assert not rows.exists()


@pytest.mark.parametrize("undone", [None, DATABASE, "second"])
def test_the_outboxs_database_decides(with_outbox, stored, undone):
    with with_outbox():
        with transaction.atomic("second"):
            with transaction.atomic(DATABASE):
                pack.enqueue(1)
                transaction.set_rollback(undone == DATABASE, DATABASE)
            assert not stored()
            transaction.set_rollback(undone == "second", "second")
        assert rows.update(relay_at=Now()) == (undone == "second")
        relay_once()
    assert stored() == ([] if undone == DATABASE else [1])


@pytest.mark.parametrize("options", [{}, {"enqueue_on_commit": True}])
@pytest.mark.parametrize("enqueue", [pack.enqueue, async_to_sync(pack.aenqueue)], ids=["sync", "async"])
def test_the_table_is_used_without_a_setting(configured, stored, options, enqueue):
    with configured(results=True, **options):
        for is_undone in (True, False):
            with outage(), transaction.atomic(DATABASE):
                result = enqueue(is_undone)
                transaction.set_rollback(is_undone, DATABASE)
        assert pack.get_result(result.id).args == [False]
        with working():
            assert called() is False
    assert (stored(), rows.count()) == ([], 0)


@pytest.mark.parametrize("options", [{}, {"outbox": DATABASE}])
@pytest.mark.parametrize("enqueue", [pack.enqueue, async_to_sync(pack.aenqueue)], ids=["sync", "async"])
def test_a_transaction_without_the_table_refuses_a_task(configured, stored, options, enqueue):
    with configured(**options), transaction.atomic("second"):
        with pytest.raises(ImproperlyConfigured, match=r"transaction .* 'second'.*migrate --database second"):
            enqueue("refused")
        transaction.on_commit(partial(enqueue, "after the commit"), "second")
    assert stored() == ["after the commit"]


def test_a_transaction_that_async_code_has_entered_counts_too(configured, stored):
    async def view():
        block = transaction.atomic("second")
        await sync_to_async(block.__enter__)()
        try:
            await pack.aenqueue(1)
        finally:
            await sync_to_async(block.__exit__)(None, None, None)

    with configured(), pytest.raises(ImproperlyConfigured, match="transaction"):
        asyncio.run(view())
    assert stored() == []


@pytest.mark.parametrize(
    ("options", "settings", "remedy"),
    [
        ({}, {"INSTALLED_APPS": ["raftq.contrib.django"]}, "INSTALLED_APPS"),
        ({"queue_options": {"dedup_window": None}}, {}, "dedup_window"),
    ],
)
def test_the_check_says_first_what_a_transaction_will_refuse(configured, options, settings, remedy):
    with configured(**options), override_settings(**settings):
        [warning] = pack.get_backend().check()
        assert (warning.id, warning.level) == ("raftq.W012", checks.WARNING)
        assert remedy in warning.msg
        with transaction.atomic(DATABASE), pytest.raises(ImproperlyConfigured, match=remedy):
            pack.enqueue(1)
    for choice in (True, False):
        with configured(enqueue_on_commit=choice, **options), override_settings(**settings):
            assert not [*pack.get_backend().check()]


def test_the_transaction_of_a_test_case_is_none_of_the_application(configured, stored):
    class Case(TestCase):
        databases = frozenset({"second"})

        def test(self):
            pack.enqueue("sent")
            with transaction.atomic("second"), pytest.raises(ImproperlyConfigured):
                pack.enqueue("refused")

    with configured():
        unittest.defaultTestLoader.loadTestsFromTestCase(Case).debug()
    assert stored() == ["sent"]


def test_a_task_outside_a_transaction_stays_behind_the_row_of_its_key(configured, stored, monkeypatch):
    monkeypatch.setattr(databases, "writable_databases", lambda: [DATABASE])
    with configured(tasks={pack.module_path: {"key": "one"}}, queue_options={"ordering": "key"}):
        pack.enqueue(0)
        with outage(), transaction.atomic(DATABASE):
            pack.enqueue(1)
        pack.enqueue(2)
        assert stored() == [0]
        relay_once()
    assert stored() == [1, 2]


def test_the_rows_of_a_replica_are_not_sent(with_outbox, stored):
    with with_outbox(), db.connections[DATABASE].cursor() as cursor:
        with outage():
            pack.enqueue(1)
        cursor.execute("PRAGMA query_only = ON")
        try:
            with pytest.raises(db.OperationalError):
                relay_once()
        finally:
            cursor.execute("PRAGMA query_only = OFF")
    assert stored() == []


def test_with_enqueue_on_commit_a_transaction_of_another_database_is_awaited(with_outbox, stored):
    with with_outbox(enqueue_on_commit=True):
        for is_undone in (True, False):
            with outage(), transaction.atomic("second"):
                pack.enqueue(is_undone)
                assert not rows.exists()
                transaction.set_rollback(is_undone, "second")
        relay_once()
    assert stored() == [False]


def test_with_autocommit_off_the_workers_send_what_was_committed(with_outbox):
    with with_outbox(), working():
        transaction.set_autocommit(False, DATABASE)
        try:
            pack.enqueue("rolled back")
            transaction.rollback(DATABASE)
            pack.enqueue("bare")
            with transaction.atomic(DATABASE):
                pack.enqueue("in a block")
            transaction.commit(DATABASE)
            assert {called(), called()} == {"bare", "in a block"}
        finally:
            transaction.set_autocommit(True, DATABASE)


def test_another_callbacks_error_does_not_delay_a_task(with_outbox, stored, caplog):
    with with_outbox(), suppress(ZeroDivisionError), transaction.atomic(DATABASE):
        transaction.on_commit(fail, DATABASE)
        pack.enqueue(1)
    assert stored() == [1]
    assert "cannot enqueue" not in caplog.text


def test_an_outage_costs_a_request_one_short_wait_and_keeps_the_order(with_outbox, stored, monkeypatch, caplog):
    monkeypatch.setattr("raftq.contrib.django.backend.SEND_SECONDS", relay.SEND_SECONDS)
    monkeypatch.setattr(relay, "_BATCH_ROWS", 20)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"raftq://127.0.0.1:{silent.getsockname()[1]}"
        with with_outbox(url=url):
            began = time.monotonic()
            with transaction.atomic(DATABASE):
                results = [pack.enqueue(order) for order in range(14)]
            results += [pack.enqueue(order) for order in range(14, 28)]
            assert time.monotonic() - began < 25
    assert all(f"{result.id}, stays in the outbox" in caplog.text for result in results)
    with with_outbox():
        assert relay_once()
        assert not relay_once()
    assert stored() == list(range(28))
    assert not rows.exists()


def test_an_async_send_does_not_hold_up_synchronous_code(with_outbox, monkeypatch):
    def send(*_, **__):
        calls.put("sending")
        until(lambda: has_run)
        raise raftq.Timeout("down")

    async def view():
        enqueueing = asyncio.create_task(pack.aenqueue(1))
        await asyncio.to_thread(called)
        await sync_to_async(has_run.append)(True)
        await enqueueing

    has_run = []
    monkeypatch.setattr(BackendQueues, "send", send)
    with with_outbox():
        async_to_sync(view)()
    assert rows.get().error == "Timeout: down"


@pytest.mark.parametrize("options", [{}, {"dedup_id": "{order}"}, {"key": "{order}"}])
def test_a_row_that_is_sent_twice_is_delivered_once(with_outbox, stored, options):
    tasks = {pack.module_path: options}
    with with_outbox(tasks=tasks, queue_options={"partitions": 4, "ordering": "key"}):
        with failing(OutboxRows, "delete", db.OperationalError("gone")):
            for order in (1, 2, 3, 3):
                pack.enqueue(order)
        relay_once()
        assert rows.count() == 4, "a new row is left to its own process"
        rows.update(relay_at=Now())
        relay_once()
    assert sorted(stored()) == ([1, 2, 3] if "dedup_id" in options else [1, 2, 3, 3])
    assert not rows.exists()


def test_a_dedup_id_follows_its_argument_through_a_decorator(with_outbox, client, prefix):
    with with_outbox(tasks={greet.module_path: {"dedup_id": "{user}"}}):
        with pytest.raises(InvalidTask, match="Pass them by keyword"):
            greet.enqueue(1, "hello")
        for user in (1, 2, 1):
            greet.enqueue(user=user, template="hello")
    assert client.describe_queue(prefix + "default").ready == 2


def test_a_purged_task_gives_way_to_the_next_call_and_not_to_its_own_row(with_outbox, client, prefix, stored):
    with with_outbox(tasks={pack.module_path: {"dedup_id": "{order[0]}"}}):
        with failing(OutboxRows, "delete", db.OperationalError()):
            pack.enqueue("a1")
        assert client.purge_queue(prefix + "default") == 1
        assert rows.update(relay_at=Now() - timedelta(seconds=1)) == 1
        relay_once()
        assert not rows.exists()
        assert stored() == []
        for order in ("a2", "a3"):
            pack.enqueue(order)
        assert stored() == ["a2"]


def test_a_purged_task_of_a_federation_gives_way(configured, prefix, tmp_path):
    with Node(data=tmp_path) as node, raftq.FederatedClient(node.url) as federation:
        federation.add_cluster("east", node.url)
        with configured(url=node.url, federation=True, tasks={pack.module_path: {"dedup_id": "{order}"}}):
            for _ in range(4):
                pack.enqueue(1)
                pack.enqueue(1)
                assert federation.purge_queue(prefix + "default") == 1


def keyed_by_first_letter(**queue_options):
    return {"tasks": {pack.module_path: {"key": "{order[0]}"}}, "queue_options": queue_options}


def enqueue_in_transaction(order):
    with transaction.atomic(DATABASE):
        pack.enqueue(order)


def leave_as_after_a_crash(order):
    with failing(OutgoingTask, "send", SystemExit()), suppress(SystemExit):
        pack.enqueue(order)


@pytest.mark.parametrize(
    "enqueue", [pack.enqueue, async_to_sync(pack.aenqueue), enqueue_in_transaction], ids=["sync", "async", "atomic"]
)
def test_no_task_overtakes_a_row_with_its_key(with_outbox, stored, enqueue):
    with with_outbox(**keyed_by_first_letter(ordering="key")):
        leave_as_after_a_crash("a1")
        for order in ("a2", "b1", "a3"):
            enqueue(order)
        relay_once()
        assert stored() == ["b1"]
        for age, row in enumerate(rows.order_by("id"), 1):  # The oldest becomes due last.
            rows.filter(id=row.id).update(relay_at=Now() - timedelta(seconds=age))
        relay_once()
        enqueue("a4")
    assert stored() == ["a1", "a2", "a3", "a4"]
    assert not rows.exists()


def test_a_refused_row_holds_up_only_its_key(with_outbox, stored, monkeypatch):
    monkeypatch.setattr(relay, "_BATCH_ROWS", 2)
    monkeypatch.setattr(relay, "_POLL_SECONDS", 60)
    with with_outbox(**keyed_by_first_letter(ordering="key")):
        with outage():
            for order in ("a1", "a2", "a3", "a4", "b1"):
                pack.enqueue(order)
        refuse_oldest_row()
        pack.get_backend().outbox_relays()[0].relay_all()
    assert stored() == ["b1"]


def refuse_oldest_row():
    oldest = rows.filter(id=rows.earliest("id").id)
    oldest.update(relay_at=Now() + timedelta(minutes=5), refusals=9, error="QueueFull: full")


def test_relaying_ends_although_waiting_rows_are_due_again(with_outbox, monkeypatch):
    monkeypatch.setattr(relay, "_BATCH_ROWS", 2)
    monkeypatch.setattr(relay, "_POLL_SECONDS", -1)
    with with_outbox(**keyed_by_first_letter(ordering="key")):
        with outage():
            for order in ("a1", "a2", "a3"):
                pack.enqueue(order)
        refuse_oldest_row()
        relaying = pack.get_backend().outbox_relays()[0]
        assert [relaying.relay_due_rows(), relaying.relay_due_rows()] == [True, False]


@pytest.mark.parametrize("spoil", [lambda _: b"malformed", lambda body: body.replace(b"a1", b"a1" * 1000)])
def test_a_key_goes_on_without_a_row_that_cannot_be_sent(with_outbox, stored, spoil):
    with with_outbox(**keyed_by_first_letter(ordering="key", max_message_bytes=1024)):
        with outage():
            for order in ("a1", "a2", "a3"):
                pack.enqueue(order)
        oldest = rows.earliest("id")
        rows.filter(id=oldest.id).update(body=spoil(bytes(oldest.body)))
        relay_once()
    assert stored() == ["a2", "a3"]


def test_a_new_worker_holds_up_no_tenant_of_a_fair_queue(with_outbox, stored):
    with with_outbox(**keyed_by_first_letter(fair=True)):
        with outage():
            pack.enqueue("a1")
            pack.enqueue("a2")
        refuse_oldest_row()
        relay_once()
    assert stored() == ["a2"]


def test_simultaneous_tasks_of_one_key_need_no_relay(with_outbox, stored, monkeypatch):
    monkeypatch.setattr(relay, "_KEY_WAIT_PAUSES_SECONDS", [0.01] * 3000)
    monkeypatch.setattr(relay, "SEND_SECONDS", 30)

    async def enqueue_together():
        await asyncio.gather(*map(pack.aenqueue, ("a1", "a2", "a3")))

    with with_outbox(**keyed_by_first_letter(ordering="key")):
        async_to_sync(enqueue_together)()
    assert not rows.exists()
    assert sorted(stored()) == ["a1", "a2", "a3"]


def test_a_worker_warns_of_the_rows_of_a_former_alias(with_outbox, caplog):
    with with_outbox():
        leave_as_after_a_crash("a1")
        rows.update(backend="former", relay_at=Now() - timedelta(hours=1))
        with pack.get_backend().outbox_relays()[0].running():
            until(lambda: "overdue tasks of the backend 'former'" in caplog.text)


def test_a_tenant_of_a_fair_queue_does_not_wait_for_its_rows(with_outbox, stored):
    with with_outbox(**keyed_by_first_letter(fair=True)):
        pack.enqueue("a1")
        leave_as_after_a_crash("a2")
        pack.enqueue("a3")
    assert stored() == ["a1", "a3"]


def test_a_row_stays_if_its_queue_would_ignore_its_key(with_outbox, client, prefix, monkeypatch):
    client.create_queue(f"{prefix}default", dedup_window="2h")
    monkeypatch.setattr(RecordEncryption, "look_up", lambda *_: None)  # As in an outage.
    with with_outbox(**keyed_by_first_letter()):
        leave_as_after_a_crash("a1")
        rows.update(relay_at=Now())
        for each in pack.get_backend().outbox_relays():
            each.relay_all()
    assert "not ordered by key" in rows.get().error
    assert client.describe_queue(f"{prefix}default").counts.depth == 0


def test_a_relayed_task_keeps_its_time_and_key(with_outbox, cluster, client, prefix):
    with with_outbox(tasks={pack.module_path: {"key": b"\0\xff"}}):
        with outage():
            pack.using(run_after=cluster.now() + timedelta(hours=1)).enqueue(1)
        relay_once()
    assert client.describe_queue(f"{prefix}default").delayed == 1
    cluster.advance("61m")
    [message] = client.receive(f"{prefix}default", wait=30)
    assert message.key == b"\0\xff"


def test_a_result_is_ready_while_its_task_is_in_the_outbox(with_outbox):
    with with_outbox(results="default"):
        with outage():
            result = pack.enqueue(1)
        assert pack.get_result(result.id).args == [1]
        for unknown in ("0" * 32, "\0", "\ud800"):
            with pytest.raises(TaskResultDoesNotExist):
                pack.get_result(unknown)
        relay_once()
        assert not rows.exists()
        assert pack.get_result(result.id).status == "READY"
        with working():
            assert called() == 1
            until(lambda: pack.get_result(result.id).status == "SUCCESSFUL")


def test_a_refused_row_keeps_its_error_and_blocks_no_other(with_outbox, client, prefix, stored):
    client.create_queue(f"{prefix}default", dedup_window="1h", max_message_bytes="1 KiB")
    large = "x" * 2_000
    with with_outbox():
        with outage():
            for order in (large, "damaged", "small"):
                pack.enqueue(order)
        rows.filter(id=rows.order_by("id")[1].id).update(body=b"\0")
        relay_once()
        relay_once()
        assert stored() == ["small"]
        left = [(row.error.split(":")[0], row.refusals) for row in rows.order_by("id")]
        assert left == [("MessageTooLarge", 1), ("MalformedTask", 1)]
        client.update_queue(f"{prefix}default", max_message_bytes="4 KiB")
        rows.update(relay_at=Now())
        until(lambda: rows.update(relay_at=Now()) == 1 or relay_once())
    assert stored() == [large]


def test_a_full_queue_blocks_no_other(with_outbox, stored, monkeypatch):
    send = BackendQueues.send

    def send_to_mail_only(self, queue, call, body, key, **options):
        if not queue.endswith("mail"):
            raise raftq.QueueFull("full")
        return send(self, queue, call, body, key, **options)

    with with_outbox():
        with outage():
            pack.enqueue(1)
            pack.using(queue_name="mail").enqueue(2)
        monkeypatch.setattr(BackendQueues, "send", send_to_mail_only)
        relay_once()
    assert stored("mail") == [2]
    assert (rows.get().error, rows.get().refusals) == ("QueueFull: full", 1)


def test_a_row_has_a_result_while_the_log_is_down_and_a_burst_relays_it(with_outbox):
    with with_outbox(results=True):
        with outage():
            result = pack.enqueue(1)
        with failing(LogRecords, "read", raftq.Timeout("down")):
            assert pack.get_result(result.id).status == "READY"
            with pytest.raises(raftq.Timeout):
                pack.get_result("0" * 32)
        with working("--burst"):
            assert not rows.exists()
            called()


def test_a_relay_leaves_other_backends_rows_alone(with_outbox, stored):
    with with_outbox():
        with outage():
            pack.using(backend="other").enqueue(1)
        relay_once()
    assert not stored()
    assert rows.count() == 1


def test_a_worker_relays_after_its_database_has_failed(with_outbox, caplog):
    with with_outbox():
        with outage():
            pack.enqueue(1)
        rows.update(created_at=rows.get().created_at - timedelta(hours=1))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(OutboxRows, "due_queues", lambda _: fail())
            with working():
                until(lambda: "cannot relay the outbox" in caplog.text)
                patch.undo()
                assert called() == 1
    assert re.search(r"holds 1 tasks, and the oldest has waited 36\d\d s", caplog.text)


def test_a_queue_without_a_dedup_window_takes_tasks_once_a_worker_has_added_one(with_outbox, client, prefix):
    client.create_queue(f"{prefix}default")
    with with_outbox():
        pack.enqueue(1)
        assert "--dedup-window" in rows.get().error
        with working():
            assert called() == 1


@pytest.fixture
def limit():
    previous = signal.getsignal(signal.SIGVTALRM)
    yield SoftLimit(600, "task")
    signal.signal(signal.SIGVTALRM, previous)


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("stuck", ["send", "receiver"])
def test_an_enqueue_does_not_swallow_a_soft_time_limit(with_outbox, limit, monkeypatch, stuck, in_transaction):
    def expire(**_):
        limit._expire(threading.get_ident())

    def send(*_, **__):
        if stuck == "send":
            expire()

    def task():
        with transaction.atomic(DATABASE) if in_transaction else nullcontext():
            pack.enqueue(1)

    monkeypatch.setattr(OutgoingTask, "send", send)
    with with_outbox(), receiving(signals.task_enqueued, expire), pytest.raises(TimeoutError, match="soft_time_limit"):
        limit.call(task)
    assert rows.count() == (stuck == "send")


def test_a_task_that_has_caught_its_soft_time_limit_can_enqueue(with_outbox, limit):
    def task():
        with pytest.raises(TimeoutError):
            limit._expire(threading.get_ident())
        pack.enqueue("the rest")

    with with_outbox(), outage():
        limit.call(task)
    assert rows.count() == 1


def test_the_relay_does_not_scan_or_sort_a_backlog(with_outbox):
    connection = db.connections[DATABASE]
    with with_outbox(), outage():
        pack.enqueue(1)
        with CaptureQueriesContext(connection) as captured:
            relay_once()
    reads = [query["sql"] for query in captured if query["sql"].startswith("SELECT")]
    assert reads
    for read in reads:
        with connection.cursor() as cursor:
            [step] = cursor.execute(f"EXPLAIN QUERY PLAN {read}").fetchall()
        assert "INDEX raftq_outbox_due" in step[-1]
        assert "LIMIT" in read


def test_a_bad_call_is_refused_before_it_is_a_row(with_outbox):
    options = {"max_message_bytes": "1 KiB"}
    with with_outbox(queue_options=options), pytest.raises(raftq.MessageTooLarge):
        pack.enqueue("x" * 2_000)
    assert not rows.exists()


def test_rows_send_no_model_signals(with_outbox, stored):
    with with_outbox(), receiving(post_save, calls_back), receiving(post_delete, calls_back):
        pack.enqueue(1)
    assert stored() == [1]


def calls_back(**_):
    calls.put("signal")


def test_the_migration_matches_the_model():
    call_command("makemigrations", "raftq_outbox", check=True, dry_run=True, verbosity=0)


class NoTables:
    def allow_migrate(self, *_, **__):
        return False


@pytest.mark.parametrize(
    ("options", "settings", "code", "text"),
    [
        ({"outbox": True}, {}, "E001", "outbox"),
        ({"enqueue_on_commit": False}, {}, "E001", "enqueue_on_commit"),
        ({"queue_options": {"dedup_window": None}}, {}, "E001", "dedup_window"),
        ({"queues": {"mail": {"dedup_window": "0s"}}}, {}, "E001", "dedup_window"),
        ({"federation": True, "queue_options": {"prefer": "availability"}}, {}, "E001", "prefer"),
        ({"outbox": "missing"}, {}, "E010", "DATABASES"),
        ({}, {"INSTALLED_APPS": ["raftq.contrib.django"]}, "E010", "INSTALLED_APPS"),
        ({"enqueue_on_commit": True}, {"DATABASE_ROUTERS": [NoTables()]}, "W010", "router"),
        ({"queue_options": {"dedup_window": "20s"}}, {}, "W011", "twice"),
    ],
)
def test_system_checks_report_bad_settings(configured, options, settings, code, text):
    with configured(**{"outbox": DATABASE} | options), override_settings(**settings):
        [problem] = pack.get_backend().check()
        assert problem.id == f"raftq.{code}"
        assert text in problem.msg
        if problem.level == checks.ERROR:
            with pytest.raises(ImproperlyConfigured, match=text):
                pack.enqueue(1)


def test_without_an_outbox_a_task_behind_a_raising_callback_is_logged(configured, stored, caplog):
    with configured(enqueue_on_commit=True), suppress(ZeroDivisionError), transaction.atomic():
        pack.enqueue("sent")
        transaction.on_commit(fail)
        lost = [pack.enqueue("lost"), pack.enqueue("lost too")]
        with transaction.atomic():
            pack.enqueue("rolled back")
            transaction.set_rollback(True)
    assert stored() == ["sent"]
    assert re.findall(r"pack, id (\w+), after .*ZeroDivisionError", caplog.text) == [result.id for result in lost]


def test_without_an_outbox_an_exit_during_the_send_is_logged(configured, caplog):
    with (
        configured(enqueue_on_commit=True),
        failing(BackendQueues, "send", SystemExit(1)),
        suppress(SystemExit),
        transaction.atomic(),
    ):
        lost = [pack.enqueue(1), pack.enqueue(2)]
    assert re.findall(r"id (\w+), after .*SystemExit", caplog.text) == [each.id for each in lost]


def test_the_guides_retries_outlast_an_outage_of_half_an_hour(configured, cluster, client, prefix):
    page = (Path(__file__).parents[3] / "docs/tasks/django.md").read_text()
    example = {}
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], example)
    options = example["TASKS"]["default"]["OPTIONS"]
    assert "raftq.contrib.django.outbox" in example["INSTALLED_APPS"]

    def at_rest():
        queue = client.describe_queue(f"{prefix}default")
        return queue if queue.ready == queue.in_flight == 0 else None

    mail_server["is_up"] = False
    with configured(outbox=DATABASE, queue_options=options["queue_options"]), working(default_backoff=True) as worker:
        send_mail.enqueue()
        back_at = cluster.now().timestamp() + 1_800
        while cluster.now().timestamp() < back_at:
            queue = until(at_rest)
            assert (queue.dead, queue.delayed) == (0, 1)
            cluster.advance(max(queue.outlook.next_deadline - cluster.now().timestamp(), 0))
        assert until(at_rest).delayed == 1
        mail_server["is_up"] = True
        cluster.advance("3h")
        until(lambda: worker.stats.succeeded == 1)


@pytest.mark.parametrize("sender", ["application", "relay"])
def test_a_row_stays_until_a_quorum_has_its_task(with_outbox, stored, sender):
    def enqueue():
        with transaction.atomic(using=DATABASE):
            pack.enqueue(CONTENT)

    def send():
        try:
            return relay_once() if sender == "relay" else enqueue()
        finally:
            db.connections.close_all()

    with with_outbox(queue_options={"acks": "leader"}):
        if sender == "relay":
            with outage():
                enqueue()
        check_waits_for_quorum(send, has_original=rows.exists)
    assert stored() == [CONTENT]


def test_the_deploy_check_reads_the_rows_and_leaves_them(with_outbox, capsys):
    with with_outbox():
        with outage():
            pack.enqueue(1)
            unfit = pack.enqueue(1, 2)
        with pytest.raises(CommandError, match="does not fit"):
            call_command("raftq_worker", "--check")
        output = capsys.readouterr().out
        assert re.search(f"problem: the outbox .* such as {unfit.id}", output)
        assert "Read 2 of 2 jobs" in output
        assert "job cancel" not in output
        assert rows.count() == 2
        with failing(OutboxRows, "bodies", db.OperationalError("disk I/O error")), pytest.raises(CommandError):
            call_command("raftq_worker", "--check")
        assert re.search("problem: .* disk I/O error", capsys.readouterr().out)


def test_a_row_keeps_the_parameters_of_the_code_that_has_enqueued_it(with_outbox, client, prefix):
    with with_outbox():
        with outage():
            greet.enqueue("ada")
        relay_once()
    [message] = client.receive(f"{prefix}default")
    assert message.body.endswith(b'null,"other_parameters":["session","user","template"]}')


CARD = "card-4111"


@pytest.fixture
def with_key(monkeypatch):
    monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"*={'ab' * 32}")
    monkeypatch.setattr("raftq.contrib.django.backend_queues._ASK_SECONDS", 30.0)
    cache.clear()


def has_card_in_cache():
    return any(CARD.encode() in pickled for pickled in cache._cache.values())


@pytest.mark.usefixtures("with_key")
@pytest.mark.parametrize("has_older_readers", [False, True])
def test_rows_and_cached_results_are_as_secret_as_their_queue(
    with_outbox, client, prefix, has_older_readers, monkeypatch
):
    if has_older_readers:
        monkeypatch.setattr("raftq.contrib.django.backend_queues.LOWEST_LIVE_LEVEL", client.status()["feature_level"])
    with with_outbox(results="default"):
        with outage():
            result = pack.enqueue(CARD)
        assert (CARD.encode() in bytes(rows.get().body)) == has_older_readers
        assert pack.get_result(result.id).args == [CARD]
        with working():
            assert called() == CARD
            until(lambda: pack.get_result(result.id).is_finished)
        assert pack.get_result(result.id).args == [CARD]
        assert has_card_in_cache() == has_older_readers
    assert client.get_queue(prefix + "default").options["encrypted"]


@pytest.mark.usefixtures("with_key")
def test_a_row_is_encrypted_if_the_cluster_cannot_be_asked(with_outbox):
    with with_outbox(), outage(), failing(RecordEncryption, "_ask", raftq.Timeout("down")):
        pack.enqueue(CARD)
        assert CARD.encode() not in bytes(rows.get().body)


def test_a_plain_queue_that_a_key_fits_takes_only_the_earlier_rows(with_outbox, stored, request):
    with with_outbox():
        pack.enqueue("first")
        with outage():
            pack.enqueue("left over")
        request.getfixturevalue("with_key")
        with pytest.raises(raftq.InvalidArgument, match='"encrypted": False'):
            pack.enqueue(CARD)
        relay_once()
    with with_outbox(queues={"default": {"encrypted": False}}):
        pack.enqueue("declared")
    assert stored() == ["first", "left over", "declared"]


def test_a_key_that_its_queue_would_ignore_gets_no_row(with_outbox, client, prefix):
    client.create_queue(f"{prefix}default", dedup_window="1d")
    with with_outbox(tasks={pack.module_path: {"key": "{order}"}}), transaction.atomic(DATABASE):
        with pytest.raises(raftq.InvalidArgument, match="not ordered by key"):
            pack.enqueue(1)
        assert not rows.exists()
