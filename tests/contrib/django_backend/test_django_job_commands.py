"""`raftq job` takes the ids that a Django application holds."""

import json
import os
from datetime import UTC, datetime, timedelta

import django_in_process as here
import pytest
from django_in_process import working
from support.waiting import until
from typer.testing import CliRunner

from raftq.cli.main import app
from raftq.contrib.django import declared
from raftq.contrib.django.api import base

cluster, client, prefix, configured = here.cluster, here.client, here.prefix, here.configured


def divide_function(number):
    return 10 // number


def divide_by_variable():
    return 10 // int(os.environ["DIVISOR"])


@pytest.mark.parametrize("has_results", [True, False])
def test_a_task_is_shown_retried_and_cancelled(configured, cluster, client, prefix, monkeypatch, has_results):
    def job(*words):
        result = CliRunner().invoke(app, ["job", *words, "--json", "--url", cluster.url])
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    divide = base.task(divide_function)
    tasks = {divide.module_path: {"dedup_id": "{number}", "delivery_limit": 2}}
    with configured(tasks=tasks, **({"results": True} if has_results else {})):
        good, bad, duplicate = map(divide.enqueue, (5, 0, 0))
        with working("--backoff=0"):
            until(lambda: client.describe_queue(f"{prefix}default").depth == 0)
        shown = job("show", good.id)
        assert (shown["state"], shown.get("result")) == ("succeeded", 2 if has_results else None)
        shown = job("show", bad.id)
        assert (shown["state"], shown["cause"], shown["args"]) == ("dead", "attempts spent", [0])
        assert ["ZeroDivision" in each["error"] for each in shown["attempts"]] == [True, True]
        assert ("divide_function" in shown["traceback"]) == has_results
        assert job("show", shown["id"]) == shown
        assert job("show", duplicate.id)["state"] == ("dead" if has_results else "discarded")
        assert job("retry", bad.id)["retried"] == 1
        assert job("list", f"{prefix}default", "--state", "ready")["call_id"] == bad.id
        assert job("cancel", bad.id)["cancelled"] == 1


def test_a_deferred_task_runs_now(configured, cluster, client, prefix, monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    divide = base.task(divide_function)
    with configured(results=True), working():
        result = divide.using(run_after=datetime.now(UTC) + timedelta(days=1)).enqueue(5)
        ran = CliRunner().invoke(app, ["job", "run", result.id, "--url", cluster.url])
        assert "made 1 job" in ran.output
        until(lambda: client.describe_queue(f"{prefix}default").depth == 0)
        result.refresh()
        assert result.return_value == 2


def test_a_result_follows_a_retry_from_a_dead_letter_queue(configured, cluster, client, prefix, monkeypatch):
    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    monkeypatch.setenv("DIVISOR", "0")
    client.create_queue(f"{prefix}dead")
    client.create_queue(f"{prefix}default", dead_letter_queue=f"{prefix}dead", delivery_limit=2)
    divide = base.task(divide_by_variable)
    with configured(results=True), working("--backoff=0"):
        result = divide.enqueue()
        until(lambda: client.message_status(f"{prefix}default", [(0, 0)])[0].reason == "forwarded")
        monkeypatch.setenv("DIVISOR", "5")
        retried = CliRunner().invoke(app, ["job", "retry", result.id, "--url", cluster.url])
        assert "retried 1 job" in retried.output
        until(lambda: client.describe_queue(f"{prefix}default").depth == 0)
        result.refresh()
        assert result.return_value == 2


def divide_in_context(context, number):
    return context.attempt // number


@pytest.mark.usefixtures("known_schedules")
def test_successes_schedules_names_and_lines_are_shown(configured, cluster, prefix, monkeypatch):
    def rows(*words):
        result = CliRunner().invoke(app, ["job", *words, "--json", "--url", cluster.url])
        return list(map(json.loads, result.stdout.splitlines()))

    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    divide = base.task(takes_context=True)(divide_in_context)
    queue = f"{prefix}default"
    hourly = {"task": divide.module_path, "args": [1], "every": "1h", "catch_up": "2h"}
    with configured(schedules={"hourly": hourly}), working("--backoff=300"):
        bad = divide.enqueue(0)
        until(lambda: rows("show", bad.id)[0]["error_location"].endswith("in divide_in_context"))
        assert rows("show", bad.id)[0]["argument_names"] == ["number"]
        assert until(lambda: rows("list", queue, "--state", "succeeded"))[0]["args"] == [1]
        until(lambda: rows("schedules", queue)[0]["every"] == 3_600)
        until(lambda: rows("schedules", queue)[0]["last_tick"]["state"] == "succeeded")
        assert rows("abort", bad.id, "--wait", "1m")[0]["state"] == "cancelled"
