"""Tasks that end their process keep their own options, and have results."""

import json
import subprocess
import sys
from importlib import import_module

import django
import django_in_process  # noqa: F401
import pytest
from django.test import override_settings
from django_shop import BACKEND, stop
from support.contrib_processes import running
from support.waiting import until

from raftq.contrib.django import declared

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(django.VERSION[:2] == (6, 0), reason="Django 6.0 passes no options on"),
]

JOBS = """
import os, time
from raftq.contrib.django.api import base

@base.task(delivery_limit=2, backoff="10ms")
def killed(): os.kill(os.getpid(), 9)

@base.task(delivery_limit=1, max_handling_time=1)
def hung(): time.sleep(600)

@base.task(delivery_limit=1)
def fatal(): os.kill(os.getpid(), 9)

@base.task(delivery_limit=1)
def healthy(): time.sleep(0.5)

@base.task
def returns(): return "value"

def outcomes(*ids):
    results = map(hung.get_backend().get_result, ids)
    return [[each.status, *(e.exception_class.__name__ for e in each.errors)] for each in results]
"""
"""The worker does not import this module at its start."""

ENV = {"DJANGO_SETTINGS_MODULE": "settings"}


@pytest.fixture
def site(tmp_path, raftq_cluster, monkeypatch):
    cache = {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": str(tmp_path / "cache")}
    cache["OPTIONS"] = {"MAX_ENTRIES": 1_000}
    backend = {"BACKEND": BACKEND, "OPTIONS": {"url": raftq_cluster.url, "results": "default"}}
    (tmp_path / "jobs.py").write_text(JOBS)
    (tmp_path / "settings.py").write_text(
        f"INSTALLED_APPS = ['raftq.contrib.django']\nCACHES, TASKS = dict(default={cache}), dict(default={backend})"
    )

    monkeypatch.setattr(declared, "_validated", dict(declared._validated))
    monkeypatch.syspath_prepend(tmp_path)
    with override_settings(CACHES={"default": cache}, TASKS={"default": backend}):
        yield import_module("jobs")
    del sys.modules["jobs"]


def test_a_killed_task_has_its_own_attempts_and_a_result(site, tmp_path, raftq_client):
    ids = [site.hung.enqueue().id, site.killed.enqueue().id]
    raftq_client.send("default", b'{"task": "new.task"}', headers={"raftq-schedule": "s"}, timestamp=1.0)
    flags = "--processes=1", "--backoff=1h", "--json"
    with running("django", "raftq_worker", *flags, env=ENV, cwd=tmp_path, stdout=subprocess.PIPE) as worker:
        until(lambda: raftq_client.describe_queue("default").dead == 2)
        stop(worker)
        counts = json.loads(worker.communicate()[0])
    assert (counts["succeeded"], counts["failed"]) == (0, 3)
    assert site.outcomes(*ids) == [["FAILED", "TimeoutError"], ["FAILED", "ProcessDied", "ProcessDied"]]


def test_the_result_of_a_handler_process_is_cached_before_the_ack(site, tmp_path, raftq_client):
    result = site.returns.enqueue()
    with running("django", "raftq_worker", "--processes=1", env=ENV, cwd=tmp_path) as worker:
        until(lambda: raftq_client.describe_queue("default").settled)
        result.refresh()
        stop(worker)
    assert (result.errors, result.return_value) == ([], "value")


@pytest.mark.parametrize(
    ("kind", "problem"), [("locmem.LocMemCache", "local to a process"), ("filebased.FileBasedCache", "MAX_ENTRIES")]
)
@pytest.mark.usefixtures("site")
def test_the_check_fails_for_a_cache_that_would_lose_results(tmp_path, kind, problem):
    cache = {"BACKEND": f"django.core.cache.backends.{kind}", "LOCATION": str(tmp_path / "cache")}
    with (tmp_path / "settings.py").open("a") as settings:
        settings.write(f"\nCACHES = dict(default={cache})")
    with running("django", "raftq_worker", "--check", env=ENV, cwd=tmp_path, stdout=subprocess.PIPE) as worker:
        assert problem in str(worker.communicate(timeout=60)[0])
        assert worker.returncode == 1


@pytest.mark.soak  # The test of its neighbors checks the same.
def test_the_next_worker_ends_a_task_that_kills_workers(site, tmp_path, raftq_client):
    ids = [site.fatal.enqueue().id]
    for _ in range(2):  # The cluster cannot tell which task caused a first crash.
        with running("django", "raftq_worker", env=ENV, cwd=tmp_path) as worker:
            assert worker.wait(60) == -9
    with running("django", "raftq_worker", env=ENV, cwd=tmp_path) as worker:
        until(lambda: raftq_client.describe_queue("default").dead)
        stop(worker)
    assert site.outcomes(*ids) == [["FAILED", "ProcessDied"]]


def test_the_neighbors_of_a_crash_keep_their_only_attempt(site, tmp_path, raftq_client):
    ids = [each.enqueue().id for each in (site.healthy, site.healthy, site.fatal)]
    command = "django", "raftq_worker", "--concurrency=3"
    for _ in range(2):
        with running(*command, env=ENV, cwd=tmp_path) as worker:
            assert worker.wait(60) == -9
    with running(*command, env=ENV, cwd=tmp_path) as worker:
        until(lambda: raftq_client.describe_queue("default").depth == 0)
        stop(worker)
    assert [b"fatal" in each.body for each in raftq_client.dead_letters("default")] == [True]
    assert site.outcomes(*ids) == [["SUCCESSFUL"], ["SUCCESSFUL"], ["FAILED", "ProcessDied"]]
