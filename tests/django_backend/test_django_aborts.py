"""A tool aborts Django's tasks, without knowing the application's prefix."""

import asyncio

import django_in_process as here
import pytest
from django_in_process import calls, working

import raftq
from raftq.calls.aborting import abort_job
from raftq.calls.finding import JobFinder
from raftq.contrib.django import declared
from raftq.contrib.django.api import base

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured


async def sleep_function():
    calls.put("started")
    try:
        await asyncio.sleep(600)
    except asyncio.CancelledError:
        calls.put("cancelled")
        raise


async def double_function(number):
    return 2 * number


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


@pytest.mark.parametrize("options", [{}, {"results": True}])
def test_a_running_task_is_cancelled(configured, cluster, client, prefix, monkeypatch, options):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    sleep = base.task()(sleep_function)

    async def abort(result_id):
        async with raftq.AsyncClient(cluster.url) as tool:
            story = await JobFinder(tool).by_call_id(result_id, f"{prefix}default")
            return await abort_job(tool, story.seen, seconds=60)

    client.create_queue(f"{prefix}default")
    with configured(**options):
        result = sleep.enqueue()
        with working():
            assert calls.get(timeout=60) == "started"
            assert asyncio.run(abort(result.id)) == "cancelled"
            assert calls.get_nowait() == "cancelled"
        client.create_queue(f"{prefix}default")  # The worker has left its options alone.
        if options:
            result.refresh()
            assert result.status == "FAILED"
            assert "cancelled" in result.errors[-1].traceback
