"""A tool aborts Django's tasks, without knowing the application's prefix."""

import asyncio

import django_in_process as here
import pytest
from django_in_process import calls, working

import raftq
from raftq.contrib.django import declared
from raftq.contrib.django.api import base
from raftq.contrib.django.task_handler import call_within
from raftq.embedded import Node
from raftq.jobs.calls.aborting import abort_job
from raftq.jobs.calls.finding import JobFinder
from raftq.worker.control import JobControl

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured


async def sleep_function():
    calls.put("started")
    try:
        await asyncio.sleep(600)
    except asyncio.CancelledError:
        calls.put("cancelled")
        raise


async def pause_function():
    return await asyncio.sleep(0, "done")


async def double_function(number):
    return 2 * number


async def abort(url, prefix, result_id):
    async with raftq.AsyncClient(url) as tool:
        story = await JobFinder(tool).by_call_id(result_id, f"{prefix}default")
        return await abort_job(tool, story.seen, seconds=60)


def test_an_abortable_task_passes_through_its_call_method(configured, monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    double = base.task()(double_function)
    original = base.Task.call

    def call(task, *args):
        calls.put((task.module_path, original(task, *args)))

    monkeypatch.setattr(base.Task, "call", call)
    with configured():
        double.enqueue(4)
        with working():
            assert calls.get(timeout=60) == (double.module_path, 8)


def test_an_abort_spares_later_jobs_of_a_task_whose_call_method_copies_it(configured, monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    original = base.Task.call
    monkeypatch.setattr(base.Task, "call", lambda task: original(task.using(priority=1)))
    with configured():
        path = base.task()(pause_function).module_path
        for _ in range(2):
            control = JobControl()
            assert call_within(None, declared.find_task(path), control) == "done"
            control.abort()


@pytest.mark.parametrize("options", [{}, {"results": True}])
def test_a_running_task_is_cancelled(configured, cluster, client, prefix, monkeypatch, options):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    sleep = base.task()(sleep_function)

    client.create_queue(f"{prefix}default", dedup_window="1d")
    with configured(**options):
        result = sleep.enqueue()
        with working():
            assert calls.get(timeout=60) == "started"
            assert asyncio.run(abort(cluster.url, prefix, result.id)) == "cancelled"
            assert calls.get_nowait() == "cancelled"
        client.create_queue(f"{prefix}default", dedup_window="1d")  # The worker has left its options alone.
        if options:
            result.refresh()
            assert result.status == "FAILED"
            assert "cancelled" in result.errors[-1].traceback


def test_a_running_task_of_a_federation_is_cancelled(configured, prefix, monkeypatch, tmp_path):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    sleep = base.task()(sleep_function)
    with Node(data=tmp_path) as node, raftq.FederatedClient(node.url) as federation:
        federation.add_cluster("east", node.url)
        with configured(["default"], url=node.url, federation=True), working():
            result = sleep.enqueue()
            assert calls.get(timeout=60) == "started"
            assert asyncio.run(abort(node.url, prefix, result.id)) == "cancelled"
            assert calls.get_nowait() == "cancelled"
