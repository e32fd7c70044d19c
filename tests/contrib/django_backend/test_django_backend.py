"""The backend for django.tasks, and its worker on a thread of this process."""

import asyncio
import json
import math
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import django_in_process as here
import pytest
from asgiref.sync import sync_to_async
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.test import override_settings
from django_in_process import called, calls, receiving, working
from django_shop import BACKEND
from support.waiting import until

import raftq
from raftq.base.retry_defaults import has_default_pause, limit_of
from raftq.contrib.django import RaftqBackend
from raftq.contrib.django.api import InvalidTask, base, signals, task_backends
from raftq.contrib.django.declared import UnknownTask, find_task
from raftq.embedded import Node
from raftq.embedded.launcher.processes import Processes
from raftq.jobs.calls.format import level_of

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured

ECHO, FLAKY = f"{__name__}.echo", f"{__name__}.flaky"
HOURLY = {"task": ECHO, "every": "1h"}

gate = threading.Event()


@base.task
def echo(*args, **kwargs):
    calls.put((args, kwargs))
    return object()


@base.task(takes_context=True)
async def flaky(context, failures):
    calls.put((context.attempt, context.task_result))
    if context.attempt <= failures:
        raise OSError("not yet")
    return (1, 2)


@base.task
def decorated():
    return flaky.func(SimpleNamespace(attempt=1, task_result="awaited"), 0)


@base.task
def generating():
    yield calls.put("generated")


@base.task
def gated():
    calls.put("gated")
    gate.wait(60)


def plain():
    calls.put("plain")


def renamed():
    calls.put("renamed")


renamed_task = base.task(renamed)
nameless = (lambda: None,)


@pytest.mark.parametrize("ordering", ["arrival", "key"])
def test_a_new_queue_has_the_default_retries_also_if_ordered_by_key(configured, client, prefix, ordering):
    with configured(queue_options={"ordering": ordering}):
        echo.enqueue()
    config = client.get_queue(f"{prefix}default").config
    assert (limit_of(config, has_key=True), has_default_pause(config)) == (70, True)


def test_a_task_gets_its_arguments_in_a_queue_made_on_first_use(configured, client, prefix):
    args = ("é\ud800", 2**80, math.inf, None, (1, b"x"))
    with configured(queue_options={"delivery_limit": 7}, queues={"mail": {"backoff": "2s"}}):
        result = echo.using(queue_name="mail").enqueue(*args, task={1: True})
        assert (result.status, result.backend, result.attempts) == ("READY", "default", 0)
        options = client.get_queue(f"{prefix}mail").options
        assert (options["delivery_limit"], options["backoff"], options["priorities"]) == (7, 2, 10)
        with working() as worker:
            assert called() == ((*args[:4], [1, "x"]), {"task": {"1": True}})
        assert (worker.stats.succeeded, worker.stats.failed) == (1, 0)
        assert not task_backends["default"].supports_get_result
        with pytest.raises(NotImplementedError):
            result.refresh()
        with pytest.raises(TypeError):
            echo.enqueue(datetime.now(UTC))


def test_retries_have_the_context_and_the_signals(configured):
    seen = []

    def note(sender, task_result, **_):
        errors = [each.exception_class for each in task_result.errors]
        seen.append((sender, task_result.id, task_result.status, errors, sys.exc_info()[0]))
        raise RuntimeError("a receiver's error changes nothing")

    with (
        configured(),
        receiving(signals.task_enqueued, note),
        receiving(signals.task_started, note),
        receiving(signals.task_finished, note),
    ):
        sent = asyncio.run(flaky.using(priority=-7, queue_name="mail").aenqueue(1))
        with working():
            (first, _), (second, result) = called(), called()
        assert (first, second, result.args, result.return_value) == (1, 2, [1], [1, 2])
        assert result.task == sent.task
    assert abs(result.enqueued_at - sent.enqueued_at) < timedelta(seconds=60)
    assert {each[:2] for each in seen} == {(RaftqBackend, sent.id)}
    assert [each[2:] for each in seen] == [
        ("READY", [], None),
        ("RUNNING", [], None),
        ("FAILED", [OSError], OSError),
        ("RUNNING", [], None),
        ("SUCCESSFUL", [], None),
    ]


@pytest.mark.parametrize("levels", range(1, 11))
def test_priorities_keep_their_order_and_use_every_level(levels):
    mapped = [level_of(priority, levels) for priority in range(-100, 101)]
    assert mapped == sorted(mapped)
    assert set(mapped) == set(range(levels))
    assert (level_of(1, levels) > level_of(0, levels)) == (levels > 1)
    assert (level_of(-1, levels) < level_of(0, levels)) == (levels > 2)


@pytest.mark.parametrize("levels", [None, 5])
def test_higher_priorities_run_first(configured, client, prefix, levels):
    if levels:
        client.create_queue(f"{prefix}default", priorities=levels)
    with configured():
        for priority in (-100, 0, 1, -1, 100):
            echo.using(priority=priority).enqueue(priority)
        with working():
            assert [called()[0][0] for _ in range(5)] == [100, 1, 0, -1, -100]


def test_a_queue_without_priorities_is_used(configured, client, prefix):
    client.create_queue(f"{prefix}default")
    with configured():
        echo.using(priority=5).enqueue()
    assert client.describe_queue(f"{prefix}default").ready == 1


@pytest.mark.parametrize("use_tz", [True, False])
def test_run_after_defers_a_task(configured, cluster, client, prefix, use_tz):
    with configured(), override_settings(USE_TZ=use_tz):
        due = cluster.now().replace(microsecond=0) + timedelta(minutes=10)
        if not use_tz:
            due = (due + timedelta(hours=9)).replace(tzinfo=None)
        flaky.using(run_after=due).enqueue(0)
        echo.using(run_after=due.replace(year=1960, day=1)).enqueue("overdue")
        with working():
            assert called() == (("overdue",), {})
            assert client.describe_queue(f"{prefix}default").delayed == 1
            cluster.advance(601)
            assert called()[1].task.run_after == due


@pytest.mark.usefixtures("known_schedules")
def test_workers_make_one_task_of_a_tick_in_the_projects_time_zone(configured, client, prefix):
    tick = datetime.now(ZoneInfo("Asia/Tokyo")).replace(second=0, microsecond=0) - timedelta(days=2)
    schedule = {"task": FLAKY, "args": (1,), "cron": f"{tick.minute} {tick.hour} {tick.day} * *"}
    schedule |= {"catch_up": timedelta(days=3), "queue_name": "mail", "priority": 100}
    queue = f"{prefix}mail"
    with configured(schedules={"report": schedule}):
        echo.using(queue_name="mail", priority=50).enqueue("overtaken")
        assert client.get_queue(queue).options["dedup_window"] > 3 * 86_400 + 300
        client.pause_queue(queue)
        with working("--queue=default"), working("--queue=mail"):
            until(lambda: client.describe_queue(queue).ready == 2)
            client.resume_queue(queue)
            (attempt, first), *later = called(), called(), called()
            later.remove((("overtaken",), {}))
            until(lambda: client.describe_queue(queue).depth == 0)
    assert (attempt, first.task.run_after, first.task.priority) == (1, tick, 100)
    assert [(attempt, result.id) for attempt, result in later] == [(2, first.id)]


def test_each_alias_has_its_own_queues_and_worker(configured, client, prefix):
    with configured():
        echo.enqueue("not for this worker")
        flaky.using(backend="other").enqueue(0)
        with working("--backend=other"):
            assert called()[1].backend == "other"
    assert client.describe_queue(f"{prefix}default").ready == 1


def test_threads_share_a_client_and_race_to_create_a_queue(configured, client, prefix):
    start = threading.Barrier(8)

    def enqueue(number):
        start.wait()
        echo.enqueue(number)
        return task_backends["default"].cluster

    with configured(queue_options={"dead_letter_queue": f"{prefix}dead"}):
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(enqueue, range(8)))
            assert len(set(pool.map(enqueue, range(8)))) == 1
        assert client.describe_queue(f"{prefix}default").ready == 16
        client.delete_queue(f"{prefix}default", force=True)
        until(lambda: f"{prefix}default" not in [each.name for each in client.list_queues()])
        echo.enqueue()
    assert client.describe_queue(f"{prefix}default").ready == 1
    assert client.describe_queue(f"{prefix}dead").ready == 16


def test_bad_messages_become_dead_letters_with_their_reasons(configured, client, prefix):
    queue = f"{prefix}default"
    reasons = {
        b"\xff": ("rejected", "MalformedTask"),
        b"[" * 100_000: ("rejected", "MalformedTask"),
        b'{"task": "x.y", "args": 1}': ("rejected", "$.args"),
        b'{"task": "x.y", "run_after": 1e300}': ("rejected", "$.run_after"),
        b'{"task": "gone.task", "new_field": 1}': ("delivery_limit", "UnknownTask: 'gone.task'"),
        json.dumps({"task": f"{__name__}.plain"}).encode(): ("delivery_limit", "UnknownTask"),
    }
    with configured(queue_options={"delivery_limit": 2}, unknown_task_timeout=0), working():
        client.send_many(queue, list(reasons))
        renamed_task.enqueue()
        assert called() == "renamed"
        until(lambda: client.describe_queue(queue).dead == len(reasons))
    for letter in client.dead_letters(queue):
        reason, error = reasons[letter.body]
        assert letter.reason == reason
        assert error in letter.error


def test_a_name_imports_only_a_module_that_declares_that_task(tmp_path, monkeypatch):
    (package := tmp_path / "unlisted").mkdir()
    (package / "__init__.py").touch()
    (package / "script.py").write_text("import functools\n@functools.cache\ndef run(): ...")
    (package / "jobs.py").write_text(
        "from raftq.contrib.django.api import base\ndef helper(): ...\n@base.task(priority=3)\nasync def job(): ..."
    )
    monkeypatch.syspath_prepend(tmp_path)
    names = ["unlisted.script.run", "unlisted.jobs.helper", "unlisted.jobs", "unlisted.jobs.job.x"]
    for name in (*names, "os.getpid", "", ".", "..a", "a/b.c", "__main__.x.y", "a\0.b"):
        with pytest.raises(UnknownTask):
            find_task(name)
    assert "unlisted" not in sys.modules
    assert find_task("unlisted.jobs.job").priority == 3


@pytest.mark.parametrize("name", ["high priority", "é", "__audit.", "x" * 81, ""])
def test_a_queue_name_that_raftq_does_not_allow_is_refused(configured, name):
    with configured([], queue_prefix=""), pytest.raises(InvalidTask, match="not a queue name"):
        echo.using(queue_name=name)


def test_a_lambda_is_refused():
    with pytest.raises(InvalidTask, match="def"):
        base.task(nameless[0])


def test_an_outage_fails_each_call_in_time_and_blocks_no_other_code(configured):
    async def enqueue_many():
        sending = asyncio.gather(*(echo.aenqueue() for _ in range(400)), return_exceptions=True)
        await asyncio.sleep(0)
        await sync_to_async(time.sleep)(0)
        assert not sending.done()
        return await sending

    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"raftq://127.0.0.1:{unused.getsockname()[1]}"
        with configured(url=url, timeout=0.5), receiving(signals.task_enqueued, plain_receiver):
            with pytest.raises(raftq.ConnectionFailed):
                echo.enqueue()
            errors = asyncio.run(enqueue_many())
    assert {error.outcome for error in errors} == {"not_applied"}
    assert sum("earlier calls" in str(error) for error in errors) > 300


def plain_receiver(**_):
    plain()


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ({"ulr": "x"}, "E001", "there is no option 'ulr'"),
        ({"url": "http://user:secret@host"}, "E001", "raftq://"),
        ({"timeout": "soon"}, "E001", "timeout"),
        ({"queue_options": {"retries": 3}}, "E001", "there is no option 'retries'"),
        ({"imports": "shop.jobs"}, "E001", "imports"),
        ({"cluster_options": {"a": {}}}, "E001", "federation"),
        ({"queues_allowed": ["a b"]}, "E001", "not a queue name"),
        ({"queues": {"mial": {}}}, "E002", "mial"),
        ({"schedules": {"s": {"task": ECHO, "evry": 1}}}, "E001", "evry"),
        ({"schedules": {"s": {"task": ECHO, "cron": "61 * * * *"}}}, "E003", "not valid"),
        ({"schedules": {"s": {"task": "os.getpid", "every": 1}}}, "E003", "not declared"),
        ({"schedules": {"s": {"task": FLAKY, "every": 1}}}, "E003", "failures"),
        ({"schedules": {"s": HOURLY | {"args": [{1}]}}}, "E003", "Unsupported type"),
        ({"schedules": {"s": HOURLY | {"queue_name": "x"}}}, "E003", "'x' is not valid"),
        ({"schedules": {"s": HOURLY}, "queue_options": {"dedup_window": "1h"}}, "E003", "3901"),
        ({"schedules": {"s": HOURLY | {"key": "{missing}"}}}, "E003", "missing"),
        ({"enqueue_on_commit": "yes"}, "E001", "enqueue_on_commit"),
        ({"results_ttl": 0}, "E001", "results_ttl"),
        ({"results": True, "federation": True}, "E001", "no log of results"),
        ({"results": "missing"}, "E004", "CACHES"),
        ({"results": "default"}, "W003", "local to a process"),
        ({"tasks": {ECHO: {"retries": 1}}}, "E001", "there is no option 'retries'"),
        ({"tasks": {FLAKY: {"key": "{order}"}}}, "E005", "'order'"),
        ({"tasks": {"gone.task": {}}}, "W004", "gone.task"),
        ({"url": None}, "W002", "RAFTQ_URL"),
    ],
)
def test_system_checks_report_bad_settings(options, code, text, monkeypatch):
    monkeypatch.delenv("RAFTQ_URL", raising=False)
    params = {"BACKEND": BACKEND, "OPTIONS": {"url": "raftq://127.0.0.1"} | options}
    params["QUEUES"] = params["OPTIONS"].pop("queues_allowed", ["default"])
    with override_settings(TASKS={"default": params}):
        [found] = checks.run_checks()
    assert found.id == f"raftq.{code}"
    assert text in found.msg
    assert "secret" not in found.msg


def test_system_checks_warn_of_aliases_that_share_a_queue(configured):
    with configured():
        assert checks.run_checks() == []
    params = {"BACKEND": BACKEND, "OPTIONS": {"url": "raftq://127.0.0.1"}}
    with override_settings(TASKS={"a": params, "b": params}):
        assert [found.id for found in checks.run_checks()] == ["raftq.W001"]


def test_bad_settings_stop_an_enqueue(configured):
    with configured(ulr="x"), pytest.raises(ImproperlyConfigured, match="ulr"):
        echo.enqueue()


@pytest.mark.parametrize(
    ("flag", "text"),
    [
        ("--backend=missing", "give --backend one of"),
        ("--queue=default,mial", "does not list ['mial']"),
        ("--concurrency=0", "concurrency is 1 to"),
        ("--backoff=soon", "backoff"),
        ("--schedule=name=x", "needs a name and a queue"),
        ("--middleware=nothing", "expected MODULE:FUNCTION"),
    ],
)
def test_a_bad_flag_is_refused_before_a_queue_is_made(configured, client, prefix, flag, text):
    with configured(), ThreadPoolExecutor(1) as pool, pytest.raises(CommandError) as refused:
        pool.submit(call_command, "raftq_worker", flag).result()
    assert text in str(refused.value)
    assert not [each for each in client.list_queues() if each.name.startswith(prefix)]


def test_tasks_go_through_a_federation(configured, prefix, tmp_path):
    with (
        Node(data=tmp_path / "east") as east,
        Node(data=tmp_path / "west") as west,
        raftq.FederatedClient(east.url) as client,
    ):
        client.add_cluster("east", east.url)
        client.add_cluster("west", west.url)
        both = {"clusters": ["east", "west"]}
        with configured(["default"], url=east.url, federation=True, queue_options=both):
            for number in range(4):
                echo.enqueue(number)
            with working():
                assert sorted(called()[0][0] for _ in range(4)) == [0, 1, 2, 3]
        assert client.get_queue(f"{prefix}default").clusters == ("east", "west")
        with configured(["default"], url=east.url, federation=True, tasks={ECHO: {"delivery_limit": 99}}), working():
            pass
        for node in east, west:
            with raftq.Client(node.url) as part:
                assert part.get_queue(f"{prefix}default").options["delivery_limit"] == 99


@pytest.mark.cluster
def test_a_user_who_cannot_create_queues_uses_one_over_tls(configured, prefix, tmp_path):
    cluster = Processes(1, data=tmp_path, tls=True, admin_password="the admin's password")

    async def prepare():
        await cluster.start()
        async with cluster.client() as admin:
            await admin.create_queue(f"{prefix}default", priorities=10)
            await admin.create_user("shop", password="the shop's password")
            await admin.grant("shop", ["send", "receive"], "*")

    try:
        asyncio.run(prepare())
        login = {"user": "shop", "password": "the shop's password", "tls_ca": cluster.tls_ca}
        with configured(url=f"raftqs://{cluster.addresses['n1'].clients}", **login):
            echo.enqueue("secured")
            with working("--queue=default"):
                assert called() == (("secured",), {})
            with pytest.raises(raftq.AccessDenied, match="manage"):
                echo.using(queue_name="mail").enqueue()
    finally:
        cluster.kill_all()


def test_a_task_whose_code_has_not_run_is_not_acknowledged(configured, client, prefix):
    with configured(queue_options={"delivery_limit": 1}):
        decorated.enqueue()
        generating.enqueue()
        with working():
            until(lambda: client.describe_queue(f"{prefix}default").depth == 0)
    assert calls.get_nowait() == (1, "awaited")
    [letter] = client.dead_letters(f"{prefix}default")
    assert "cannot be a generator" in letter.error


def test_a_busy_worker_leaves_the_tasks_of_its_other_queues_to_others(configured, client, prefix):
    gate.clear()
    with configured(), working() as worker:
        try:
            echo.using(queue_name="mail").enqueue()
            called()
            gated.enqueue()
            called()
            echo.using(queue_name="mail").enqueue()
            time.sleep(0.3)  # For the worker to take it, if it would.
            [message] = client.receive(f"{prefix}mail", wait=10)
            message.ack()
        finally:
            gate.set()
    assert worker.stats.succeeded == 2


def test_enqueue_follows_a_queue_that_is_made_again(configured, client, prefix, monkeypatch):
    queue = f"{prefix}default"
    with configured():
        echo.enqueue()
        client.delete_queue(queue, force=True)
        client.create_queue(queue)
        echo.enqueue()
        client.delete_queue(queue, force=True)
        client.create_queue(queue, priorities=10)
        monkeypatch.setattr("raftq.jobs.core.task_queues.REFRESH_SECONDS", 0)
        echo.enqueue("last")
        echo.using(priority=100).enqueue("first")
    assert b"first" in client.receive(queue, max_messages=1)[0].body


def test_a_queue_that_an_enqueue_makes_again_gets_its_keys(configured, client, prefix):
    queue = f"{prefix}default"
    client.create_queue(queue, priorities=10)
    with configured(queue_options={"ordering": "key"}, tasks={FLAKY: {"key": "{failures}"}}):
        with pytest.raises(raftq.InvalidArgument, match="its ordering is 'arrival', not 'key'"):
            echo.enqueue()
        client.delete_queue(queue, force=True)
        until(lambda: queue not in [each.name for each in client.list_queues()])
        result = echo.enqueue()
    assert client.receive(queue, wait=60)[0].key == result.id.encode()


@pytest.mark.parametrize("options", [{"fair": True}, {"max_in_flight_per_key": 1}, {"semantics": "sqs"}])
def test_options_that_rule_out_priorities_replace_that_default(configured, client, prefix, options):
    with configured(queues={"default": options}):
        echo.enqueue()
    assert client.get_queue(f"{prefix}default").config.get("priorities", 1) == 1
