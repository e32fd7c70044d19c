"""`raftq_worker --check`."""

import io
import json
from contextlib import nullcontext

import django_in_process as world
import pytest
from django.core.management import CommandError, call_command

from raftq.contrib.django.api import base

cluster, client, prefix, configured = world.cluster, world.client, world.prefix, world.configured


@base.task(takes_context=True)
def book(context, account):
    world.calls.put(account)


def check(*, fails):
    output = io.StringIO()
    with pytest.raises(CommandError, match="does not fit") if fails else nullcontext():
        call_command("raftq_worker", "--check", "--json", stdout=output)
    return json.loads(output.getvalue())


def test_a_key_needs_order_also_in_a_queue_that_is_still_missing(configured, client):
    tasks = {book.module_path: {"key": "{account}"}}
    before = client.list_queues()
    with configured(tasks=tasks):
        [problem] = check(fails=True)["problems"]
    assert f"{book.module_path} declares a key" in problem["text"]
    assert "two workers" in problem["text"]
    with configured(tasks=tasks, results=True, queue_options={"ordering": "key"}):
        check(fails=False)
    assert client.list_queues() == before


def test_it_finds_removed_tasks_and_changed_arguments(configured, client, prefix):
    with configured():
        book.enqueue(1)
        assert check(fails=False)["jobs_read"] == 1
        book.enqueue()
        book.enqueue(1, 2)
        client.send(f"{prefix}default", b'{"task": "removed.tasks.gone"}', delay="1h")
        changed, gone = check(fails=True)["problems"]
    assert (changed["name"], gone["name"]) == ("arguments", "unknown_task")
    assert "2 jobs" in changed["text"]
