"""Django's tasks keep the guarantees of the simulator's model, which finds the planted bugs that break them."""

import django_in_process  # noqa: F401 - it sets Django up.
import pytest
from django import db
from django.core.management import call_command
from django.test import override_settings
from django_history import Shop
from django_shop import BACKEND

from raftq.contrib.django import backend, declared
from raftq.contrib.django.backend_queues import BackendQueues
from raftq.contrib.django.enqueueing import OutgoingTask
from raftq.contrib.django.outbox import relay
from raftq.embedded.testing import ControlledCluster
from raftq.jobs.core import workload
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.task_queues import TaskQueues
from raftq.sim.deployment.cluster_setup import KEYS
from raftq.sim.tasks.model.judge import judge, secrets_in
from raftq.sim.tasks.model.task_history import (
    PRIVATE_ARGUMENT,
    PRIVATE_ERROR,
    PRIVATE_RESULT,
    TASKS,
    Configuration,
    History,
)


@pytest.fixture(autouse=True)
def isolated(monkeypatch):
    monkeypatch.setattr(declared, "_validated", {})
    monkeypatch.setattr(declared, "_by_queue", {})
    monkeypatch.setattr(relay, "_POLL_SECONDS", 0.05)
    monkeypatch.setattr(relay, "RELAY_AFTER_SECONDS", 0.3)
    for name, task in list(TASKS.items()):  # Django has no `on_failure`.
        monkeypatch.setitem(TASKS, name, task._replace(has_on_failure=False))


@pytest.fixture(autouse=True)
def database(tmp_path):
    """A file, because the relays' threads would not see a database in memory."""
    settings = db.connections.settings["default"]
    original = dict(settings)
    settings.update(NAME=tmp_path / "db", OPTIONS={"transaction_mode": "IMMEDIATE", "timeout": 60})
    db.connection.close()
    call_command("migrate", verbosity=0)
    yield
    db.connection.close()
    settings.update(original)


@pytest.fixture
def judged(tmp_path):
    def judged(seed, *, is_encrypted=False):
        history = History(Configuration(False, 3_600, has_plain_tasks=True, is_encrypted=is_encrypted))
        with ControlledCluster(data=tmp_path / "cluster") as cluster:
            options = {"url": cluster.url, "results": True} | ({"encryption_keys": KEYS} if is_encrypted else {})
            params = {"BACKEND": BACKEND, "QUEUES": ["default", "ledger"], "OPTIONS": options}
            with override_settings(TASKS={"default": params}):
                Shop(history, seed).play()
        for path in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
            history.stored_secrets |= secrets_in(path.read_bytes())
        return judge(history)

    return judged


def test_a_run_is_clean(judged):
    verdict = judged(1)
    assert verdict.violations == {}
    for rule in "a key's jobs run in turn", "a dedup id has one job", "attempts are limited", "a result is the task's":
        assert verdict.counters[f"checked {rule}"], rule
    for secret in PRIVATE_ARGUMENT, PRIVATE_RESULT, PRIVATE_ERROR:
        assert verdict.counters[f"found {secret}"], secret


@pytest.mark.parametrize("seed", [2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 20))])
def test_an_encrypted_run_is_clean(judged, seed):
    assert judged(seed, is_encrypted=True).violations == {}


def returning(value):
    return lambda *_, **__: value


def send_without_id(queues, *arguments, is_repeatable=False, send=BackendQueues.send, **options):
    return send(queues, *arguments, **options)


BUGS = {
    "a task is sent inside its transaction": (
        "a task follows its commit",
        [(backend.RaftqBackend, "_route", returning(backend._Route()))],
    ),
    "a new queue ignores keys": (
        "a key's jobs run in turn",
        [(workload, "_has_own_order", returning(True)), (TaskQueues, "require_keys", returning(None))],
    ),
    "a new queue has fewer attempts than its task": (
        "a death has a cause",
        [(workload, "DELIVERY_LIMIT", 2), (workload, "_attempts", returning(0))],
    ),
    "the relay repeats a send": ("a success is not repeated", [(BackendQueues, "send", send_without_id)]),
    "a dedup id is dropped": ("a dedup id has one job", [(DeclaredTask, "dedup_id", returning(None))]),
    "the outbox stores a call in the clear": (
        "secrets are encrypted",
        [(OutgoingTask, "body_for_outbox", lambda outgoing: outgoing.body)],
    ),
}
"""The rule that finds each bug, and its patches. The first three are what release 0.9.0 did."""


@pytest.mark.parametrize(
    "name", [name if index < 2 else pytest.param(name, marks=pytest.mark.soak) for index, name in enumerate(BUGS)]
)
def test_a_planted_bug_is_found(name, judged, monkeypatch):
    rule, patches = BUGS[name]
    for owner, attribute, replacement in patches:
        monkeypatch.setattr(owner, attribute, replacement)
    assert rule in judged(1, is_encrypted=True).violations
