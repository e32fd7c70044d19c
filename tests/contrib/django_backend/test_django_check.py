"""`raftq_worker --check`."""

import io
import json
from contextlib import nullcontext

import django_in_process as world
import pytest
from django.core.management import CommandError, call_command

import raftq
from raftq.contrib.django.api import base

cluster, client, prefix, configured = world.cluster, world.client, world.prefix, world.configured


@base.task(takes_context=True)
def book(context, account):
    world.calls.put(account)


def check(*flags, fails):
    output = io.StringIO()
    with pytest.raises(CommandError, match="does not fit") if fails else nullcontext():
        call_command("raftq_worker", "--check", "--json", *flags, stdout=output)
    return json.loads(output.getvalue())


def test_a_key_needs_order_also_in_a_queue_that_is_still_missing(configured, client):
    tasks = {book.module_path: {"key": "{account}"}}
    before = client.list_queues()
    with configured(tasks=tasks, queue_options={"ordering": "arrival"}):
        [problem] = check(fails=True)["problems"]
    assert f"{book.module_path} has a key" in problem["text"]
    assert "run at once" in problem["text"]
    with configured(tasks=tasks, results=True):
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


def test_it_reads_a_queue_that_has_left_the_settings(configured, client, prefix):
    gone = json.dumps({"task": f"{__name__}.gone"}).encode()
    for name in "staging.default", "staging.mail":
        client.create_queue(prefix + name, dedup_window="1d")
        client.send(prefix + name, gone)
    with configured():
        book.using(queue_name="mail").enqueue(1)
    with configured(["default"]):
        assert any("'mail' in QUEUES" in each["remedy"] for each in check(fails=False)["notes"])
        client.send(f"{prefix}mail", gone)
        [problem] = check(fails=True)["problems"]
        assert (problem["name"], problem["queue"]) == ("unknown_task", f"{prefix}mail")
        check("--queue=default", fails=False)


def test_the_jobs_of_another_subscription_are_checked(configured, client, prefix):
    with configured():
        book.enqueue(1)
        client.subscribe(f"{prefix}default", "audit")
        assert check("--subscription=audit", fails=False)["unchecked"] == []
        book.enqueue()
        client.ack(client.receive(f"{prefix}default", max_messages=2))
        check(fails=False)
        assert [each["name"] for each in check("--subscription=audit", fails=True)["problems"]] == ["arguments"]


def test_a_new_subscription_is_checked_for_the_retained_jobs(configured):
    with configured(queue_options={"retain": "log"}):
        book.enqueue()
        assert [each["name"] for each in check("--subscription=audit", fails=True)["problems"]] == ["arguments"]


def test_the_jobs_of_a_federation_are_checked(configured, raftq_cluster):
    with raftq.FederatedClient(raftq_cluster.url) as federated:
        federated.add_cluster("east", raftq_cluster.url)
    options = {"url": raftq_cluster.url, "federation": True, "queue_options": {"clusters": ["east"]}}
    with configured(**options):
        book.enqueue(1)
        report = check(fails=False)
    assert (report["jobs_read"], report["jobs_total"]) == (1, 1)
    assert [each["name"] for each in report["unchecked"]] == ["grant"]
    with configured(**options, tasks={book.module_path: {"key": "{account}"}}):
        check(fails=True)
    with configured(**options):
        book.enqueue()
        assert [each["name"] for each in check(fails=True)["problems"]] == ["arguments"]


def test_a_plain_result_log_suits_an_encrypted_queue(configured, client, prefix):
    log = f"{prefix}raftq-results"
    client.create_queue(log, index_keys=True)
    with configured(results=True, encryption_keys={"*": bytes(32)}):
        book.enqueue(1)
        report = check(fails=False)
    assert client.get_queue(f"{prefix}default").config["encrypted"]
    assert [each for each in report["notes"] if (each["name"], each["queue"]) == ("encryption", log)] == []
