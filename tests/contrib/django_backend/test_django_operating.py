"""`raftq_worker` with `--reload`, with `--admin-listen` and under `call_command`."""

import asyncio
import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress

import pytest
from django_shop import PROJECT, Shop, stop
from support.waiting import until

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded.address import free_addresses

pytestmark = pytest.mark.cluster

LAZY = """
import pathlib, time
from raftq.contrib.django.api import base

@base.task
def work(name):
    print(name, "began", flush=True)
    while not pathlib.Path(name).exists():
        time.sleep(0.05)
    print(name, "ended in VERSION", flush=True)
"""


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path, {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")})


@pytest.fixture
def project(tmp_path):
    """Only a handler process imports `shop.lazy`."""
    copy = shutil.copytree(PROJECT, tmp_path / "project")
    (copy / "shop/lazy.py").write_text(LAZY.replace("VERSION", "old"))
    return copy


@pytest.fixture
def reloader(shop, project, raftq_cluster, raftq_client):
    shop.configure(url=raftq_cluster.url)
    raftq_client.create_queue("default")
    with subprocess.Popen(
        [sys.executable, "manage.py", "raftq_worker", "--reload", "--processes=1"],
        cwd=project,
        env=os.environ | shop.env,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        yield process
        process.kill()


def expect(process, text):
    for line in process.stdout:
        print(line, end="")
        if text in line:
            return
    pytest.fail(f"the output ended without {text!r}")


def begin(client, process, name):
    client.send("default", json.dumps({"task": "shop.lazy.work", "args": [name]}).encode())
    expect(process, f"{name} began")


def test_a_reload_finishes_the_task_and_survives_a_syntax_error(reloader, project, raftq_client):
    begin(raftq_client, reloader, "first")
    (project / "shop/lazy.py").write_text(LAZY.replace("VERSION", "newer"))
    expect(reloader, "lazy.py changed")
    models = (project / "shop/models.py").read_text()
    (project / "shop/models.py").write_text("def broken(")
    (project / "first").touch()
    for text in ("first ended in old", "SyntaxError", "starts again when a file changes"):
        expect(reloader, text)
    (project / "shop/models.py").write_text(models)
    begin(raftq_client, reloader, "second")
    os.killpg(reloader.pid, signal.SIGINT)  # As a terminal does.
    expect(reloader, "stopping")
    (project / "second").touch()
    expect(reloader, "second ended in newer")
    assert reloader.wait(60) == 0
    assert raftq_client.describe_queue("default").depth == 0


def test_a_killed_reloader_leaves_no_process(reloader, project, raftq_client):
    begin(raftq_client, reloader, "only")
    reloader.kill()
    (project / "only").touch()
    # The output ends only when every process has closed it.
    assert "1 succeeded" in reloader.communicate(timeout=60)[0]


def test_it_is_live_while_it_waits_to_create_the_queues(shop):
    nowhere, admin = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 2))

    def status(path):
        with suppress(OSError), closing(http.client.HTTPConnection(*admin)) as connection:
            connection.request("GET", path)
            with connection.getresponse() as response:
                return response.status

    shop.configure(url=f"raftq://{nowhere}")
    with shop.worker(f"--admin-listen={admin}") as worker:
        until(lambda: status("/health/live") == 200)
        assert (status("/health/ready"), status("/metrics")) == (503, 200)
        stop(worker)


CALLER = """
from django.core.management import call_command
try:
    call_command("raftq_worker", "--shutdown-timeout=0")
finally:
    print("the caller cleans up", flush=True)
"""


def test_call_command_returns_from_an_abandoned_task(shop, raftq_cluster, raftq_client):
    shop.configure(url=raftq_cluster.url)
    raftq_client.create_queue("default")
    raftq_client.send("default", b'{"task": "shop.unruly.waits"}')
    with shop.start("manage", "shell", "-c", CALLER) as caller:
        shop.wait_for_log("waiting")
        caller.terminate()
        assert caller.wait(60) == 1
    assert "the caller cleans up" in shop.log.read_text()
