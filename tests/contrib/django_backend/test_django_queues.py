"""A queue that Django creates does what the tasks declare, and a key that its queue would ignore is refused."""

import json
import sys
from contextlib import nullcontext

import django_in_process as here
import pytest
from django.db import transaction
from django_in_process import called, calls, working

import raftq
from raftq.contrib.django import declared
from raftq.contrib.django.api import base

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured

pytestmark = pytest.mark.cluster


def deposit_function(account):
    calls.put(account)


@pytest.fixture
def deposit(monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    return base.task(deposit_function)


@pytest.fixture
def write_module(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    yield (tmp_path / "late_tasks.py").write_text
    sys.modules.pop("late_tasks", None)


def test_a_site_creates_a_queue_for_the_tasks_that_it_has_not_imported(
    configured, deposit, write_module, client, prefix
):
    write_module("from raftq.contrib.django.api import base\n@base.task\ndef book(account): ...")
    tasks = {"late_tasks.book": {"key": "{account}", "delivery_limit": 99}}
    with configured(imports=["late_tasks"], tasks=tasks):
        deposit.enqueue("a"), deposit.enqueue("b")
    options = client.get_queue(f"{prefix}default").options
    assert (options["ordering"], options["delivery_limit"]) == ("key", 99)
    assert len({each.key for each in client.receive(f"{prefix}default", max_messages=2, wait=60)}) == 2


def test_a_site_that_cannot_import_a_task_creates_no_queue(configured, deposit, write_module, client, prefix):
    write_module("import what_only_workers_have")
    with configured(imports=["late_tasks"]):
        with pytest.raises(raftq.InvalidArgument, match=r"start a worker.*what_only_workers_have"):
            deposit.enqueue("a")
        with pytest.raises(raftq.QueueNotFound):
            client.get_queue(f"{prefix}default")
        client.create_queue(f"{prefix}default")
        deposit.enqueue("a")


def test_a_keyed_task_orders_the_queue_that_using_names(configured, deposit, client, prefix):
    with configured(tasks={deposit.module_path: {"key": "{account}"}}):
        deposit.using(queue_name="mail").enqueue("a")
    assert client.get_queue(f"{prefix}mail").options["ordering"] == "key"


@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_an_ignored_key_is_refused_and_its_queue_drained(configured, deposit, client, prefix, is_in_transaction):
    client.create_queue(f"{prefix}default")
    client.send(f"{prefix}default", json.dumps({"task": deposit.module_path, "args": ["old"]}).encode(), key=b"old")
    with configured(tasks={deposit.module_path: {"key": "{account}"}}, enqueue_on_commit=True):
        with (
            transaction.atomic("second") if is_in_transaction else nullcontext(),
            pytest.raises(raftq.InvalidArgument, match="not ordered by key"),
        ):
            deposit.enqueue("new")
        with working():
            assert called() == "old"
