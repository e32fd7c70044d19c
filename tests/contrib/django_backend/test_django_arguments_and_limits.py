"""Calls that are newer than their worker, and time limits."""

import asyncio
import json
import signal
import time
from functools import wraps

import django_in_process as here
import pytest
from django.db.models import IntegerChoices
from django_in_process import called, calls, working
from support.waiting import until

import raftq
from raftq.base.limits import MAX_NESTING
from raftq.contrib.django import declared
from raftq.contrib.django.api import InvalidTask, base
from raftq.contrib.django.backend_options import TaskOptions
from raftq.contrib.django.task_handler import call_within
from raftq.worker.control import JobControl
from raftq.worker.soft_limits import SoftLimit

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured


def for_tenant(function):
    """It takes an argument that the function lacks, and supplies one that the call lacks."""

    @wraps(function)
    def wrapper(*args, tenant=None, **kwargs):
        return function(*args, database=tenant, **kwargs)

    return wrapper


@base.task
def plain(order):
    if order == "recurse":
        plain.func(order, language="de")
    return len(order)


@base.task(takes_context=True)
async def contextual(context, order):
    return len(order)


@base.task
@for_tenant
def decorated(order, database):
    return len(order)


def call_the_bank():
    time.sleep(60)


async def await_the_bank():
    await asyncio.sleep(60)


@base.task
def hangs():
    try:
        call_the_bank()
    finally:
        calls.put("cleaned up")


@base.task
async def hangs_async():
    try:
        await await_the_bank()
    finally:
        calls.put("cleaned up")


@pytest.fixture(autouse=True)
def isolated(monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    previous = signal.getsignal(signal.SIGVTALRM)
    yield
    signal.signal(signal.SIGVTALRM, previous)


@pytest.fixture
def queue(prefix):
    return f"{prefix}default"


@pytest.mark.parametrize("task", [plain, contextual, decorated], ids=lambda task: task.name)
def test_a_call_that_does_not_fit_waits_and_an_error_inside_does_not(configured, client, queue, caplog, task):
    with configured(queue_options={"delivery_limit": 1}):
        task.enqueue("a", language="de")
        task.enqueue("a", "de", "eu")
        task.enqueue(renamed="a")
        task.enqueue(7)
        task.enqueue("fits")
        late = {"task": task.module_path, "args": ["a"], "kwargs": {"region": "eu"}}
        client.send(queue, json.dumps(late).encode(), timestamp=time.time() - 3_700)
        with working() as worker:
            until(lambda: client.describe_queue(queue).dead >= 2)
    assert (worker.stats.succeeded, worker.stats.failed) == (1, 2)
    assert [each.offset for each in client.dead_letters(queue)] == [3, 5]
    assert client.describe_queue(queue).depth == 3
    assert "a task waits for another worker" in caplog.text


def test_decorators_and_calls_inside_a_task_are_not_mistaken_for_a_newer_call(configured, client, queue):
    with configured(queue_options={"delivery_limit": 1}), working() as worker:
        decorated.enqueue("a", tenant="acme")
        plain.enqueue("recurse")
        until(lambda: client.describe_queue(queue).depth == 0)
    assert (worker.stats.succeeded, worker.stats.failed) == (1, 1)


@base.task
def pay(payee, payer):
    pass


def test_a_call_with_reordered_parameters_waits_and_then_fails(configured, client, queue):
    call = {"task": pay.module_path, "args": ["a", "b"], "argument_names": ["payer", "payee"]}
    with configured(queue_options={"delivery_limit": 1}):
        pay.enqueue("b", "a")
        client.send(queue, json.dumps(call).encode())
        client.send(queue, json.dumps(call).encode(), timestamp=time.time() - 3_700)
        with working() as worker:
            until(lambda: worker.stats.succeeded + worker.stats.failed >= 2)
    assert (worker.stats.succeeded, worker.stats.failed) == (1, 1)
    assert [each.offset for each in client.dead_letters(queue)] == [2]


def test_a_call_near_its_limit_keeps_its_names_or_is_refused(configured, client, queue):
    with configured(queue_options={"max_message_bytes": 1_024}), pytest.raises(raftq.MessageTooLarge):  # noqa: PT012
        for size in range(760, 1_024, 20):
            pay.enqueue("x" * size, "b")
    names = [json.loads(each.body)["argument_names"] for each in client.receive(queue, max_messages=20)]
    assert names == [["payee", "payer"]] * max(len(names), 1)


def test_a_choice_in_an_id_needs_its_name_or_value(configured):
    member = IntegerChoices("Payee", "SHOP BANK").BANK
    with configured(tasks={pay.module_path: {"dedup_id": "{payee}"}}), pytest.raises(InvalidTask, match=r"\.name"):
        pay.enqueue(member, "b")
    with configured(tasks={pay.module_path: {"dedup_id": "{payee.name}"}}):
        pay.enqueue(member, "b")


def test_calls_whose_fields_join_to_one_text_are_no_duplicates(configured, client, queue):
    with configured(tasks={pay.module_path: {"dedup_id": "{payee}-{payer}"}}):
        for args in [("1-2", "3"), ("1", "2-3")] * 2:
            pay.enqueue(*args)
    assert client.describe_queue(queue).ready == 2


def test_a_call_that_only_lacks_an_argument_fails_at_once(configured, client, queue, caplog):
    with configured(queue_options={"delivery_limit": 1}), working() as worker:
        for task in (plain, contextual, decorated):
            task.enqueue()
        decorated.enqueue(tenant="acme")
        until(lambda: worker.stats.failed == 4 or "waits for another worker" in caplog.text)
    assert client.describe_queue(queue).dead == 4


@base.task
def echo(value):
    calls.put(value)
    return value


def test_the_deepest_argument_runs_and_a_deeper_one_is_refused(configured):
    value = None
    for _ in range(MAX_NESTING):
        value = {"a": value}
    with configured(), working() as worker:
        echo.enqueue(value)
        assert called() == value
        until(lambda: worker.stats.succeeded)
        with pytest.raises(InvalidTask, match="nested too deeply"):
            echo.enqueue([value])


def test_a_plain_task_is_interrupted_and_keeps_its_own_alarm(caplog):
    alarm = signal.getsignal(signal.SIGALRM)
    with pytest.raises(TimeoutError, match=r"soft_time_limit of 0\.3 s"):
        call_within(0.3, hangs, JobControl())
    assert called() == "cleaned up"
    assert signal.getsignal(signal.SIGALRM) is alarm
    until(lambda: "in call_the_bank" in caplog.text)


def test_a_late_signal_fails_no_other_task():
    assert SoftLimit(60, "next").call(lambda: signal.raise_signal(signal.SIGVTALRM)) is None
    signal.raise_signal(signal.SIGVTALRM)


def test_an_async_task_is_cancelled_on_any_thread(configured, client, queue, caplog):
    tasks = {hangs_async.module_path: {"soft_time_limit": "300ms", "delivery_limit": 1}}
    with configured(tasks=tasks), working("--concurrency=2"):
        hangs_async.enqueue()
        assert called() == "cleaned up"
        until(lambda: client.describe_queue(queue).dead)
    assert "TimeoutError: exceeded its soft_time_limit" in caplog.text
    assert "in await_the_bank" in caplog.text


@pytest.mark.parametrize("flags", [[], ["--concurrency=2"], ["--concurrency=2", "--processes=1"]])
def test_a_worker_without_the_main_thread_refuses_a_plain_task(configured, flags):
    with (
        configured(tasks={hangs.module_path: {"soft_time_limit": 1}}),
        pytest.raises(raftq.InvalidArgument, match=r"hangs has a soft_time_limit.*main thread"),
        working(*flags),
    ):
        pass


@pytest.mark.parametrize("limit", ["soft_time_limit", "max_handling_time"])
def test_a_task_from_another_queue_does_not_run_without_its_limit(configured, caplog, limit):
    with configured(tasks={plain.module_path: {limit: 1}}), working("--queue=mail") as worker:
        plain.using(queue_name="mail").enqueue("a")
        until(lambda: "waits for another worker" in caplog.text)
    assert limit in caplog.text
    assert (worker.stats.succeeded, worker.stats.failed) == (0, 0)


@pytest.mark.parametrize("value", [0, -1, "soon", 5, "1m"])
def test_a_soft_limit_is_a_duration_below_the_hard_one(value):
    with pytest.raises(raftq.InvalidArgument, match="soft_time_limit"):
        TaskOptions.read({"soft_time_limit": value, "max_handling_time": 5})


@pytest.mark.parametrize("task", [hangs, hangs_async])
def test_a_worker_refuses_a_declared_limit_that_it_cannot_enforce(configured, task):
    with configured(tasks={task.module_path: {"max_handling_time": 5}}):
        with working("--queue=mail"):
            pass
        with (
            pytest.raises(raftq.InvalidArgument, match=rf"{task.name} at .* max_handling_time.*--processes"),
            working(),
        ):
            pass


def test_a_worker_warns_of_a_soft_limit_beyond_its_own(configured, caplog):
    with configured(tasks={hangs_async.module_path: {"soft_time_limit": 9}}), working("--max-handling-time=9"):
        assert "soft_time_limit of 9 s leaves no time to clean up" in caplog.text
