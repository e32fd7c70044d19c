"""With POSIX-only names hidden, clients work and everything else names WSL."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.embedded import Node
from raftq.embedded.tls import local_certificates

CLIENTS = """
import asyncio, os
from raftq import *

url, bodies = os.environ["RAFTQ_URL"], [b"small", os.urandom(500_000)]

def round_trip(client, name):
    client.create_queue(name, exist_ok=True, compression="zstd")
    client.send_many(name, bodies)
    with client.consumer(name) as consumer:
        for body, message in zip(bodies, consumer):
            assert message.body == body
            message.ack()

with Client(ledger="ledger.jsonl") as client:
    round_trip(client, "blocking")
with FederatedClient(url) as client:
    client.add_cluster("east", url)
    round_trip(client, "federated")

async def main():
    for kind in AsyncClient, AsyncFederatedClient:
        async with kind(url.replace("127.0.0.1", "localhost")) as client:
            for body in bodies:
                await client.send("federated", body)
                [message] = await client.receive("federated", wait=20)
                assert message.body == body
                await client.ack([message])

with asyncio.Runner(loop_factory=without_posix.proactor_loop) as runner:
    runner.run(main())
"""

DJANGO = """
import django, django.conf, django.core.management
from importlib import import_module

backend = {"BACKEND": "raftq.contrib.django.RaftqBackend"}
django.conf.settings.configure(
    INSTALLED_APPS=["raftq.contrib.django"], TASKS={"default": backend}, TIME_ZONE=None
)
django.setup()

@import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task
def greet(): ...

greet.enqueue()
django.core.management.execute_from_command_line(["manage.py", "raftq_worker"])
"""

CELERY = """
import os, celery, raftq.contrib.kombu

app = celery.Celery(broker=os.environ["RAFTQ_URL"])
app.send_task("greet")
assert app.control.ping(timeout=0.05) == []
celery.signals.worker_init.send(sender=type("Worker", (), {"app": app}))
"""

FROZEN = """
import freezegun, time
from raftq.base.env.clock import RealClock

clock = RealClock()
wall, monotonic = clock.wall(), clock.monotonic()
for freeze in freezegun.freeze_time, time_machine.travel:
    with freeze("2001-01-01"):
        assert time.time() * 1e6 < wall <= clock.wall()
        assert 0 <= clock.monotonic() - monotonic < 3600e6
"""


@pytest.fixture
def run(tmp_path):
    def run(program, before=""):
        """`before` imports libraries that have code of their own for Windows."""
        command = sys.executable, "-c", f"{before}\nimport without_posix\n{program}"
        env = os.environ | {"PYTHONPATH": str(Path(__file__).parent), "RAFTQ_EVENT_LOOP": ""}
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=100, check=False)

    return run


@pytest.fixture
def client(tmp_path, monkeypatch):
    local_certificates(certs := tmp_path / "certs")
    files = {"tls_cert": certs / "node.pem", "tls_key": certs / "node.key"}
    monkeypatch.setenv("RAFTQ_TLS_CA", str(certs / "ca.pem"))
    with Node(data=tmp_path / "data", tls_ca=certs / "ca.pem", **files) as node, node.client() as client:
        monkeypatch.setenv("RAFTQ_URL", node.url)
        yield client


def assert_names_wsl(done):
    assert done.returncode == 1
    assert "run it in WSL" in done.stderr.splitlines()[-1], done.stderr


def test_every_client_works_over_tls(run, client, tmp_path):
    done = run(CLIENTS)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    assert "base_offset" in (tmp_path / "ledger.jsonl").read_text()


def test_django_enqueues_and_its_worker_refuses(run, client):
    assert_names_wsl(run(DJANGO))
    assert client.describe_queue("default").ready == 1


def test_celery_enqueues_and_its_worker_refuses(run, client):
    pytest.importorskip("celery", reason="needs the extra celery")
    assert_names_wsl(run(CELERY, before="import celery.app.base, celery.signals"))
    assert client.describe_queue("celery").ready == 1


def test_the_clock_ignores_frozen_time(run):
    done = run(FROZEN, before="import time_machine")
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


@pytest.mark.parametrize(
    "program",
    [
        "from raftq.cli import main; main()",
        "from raftq.embedded import Node",
        "import raftq; raftq.Worker(print, 'jobs').run()",
    ],
)
def test_commands_nodes_and_workers_refuse(run, program):
    assert_names_wsl(run(program))
