"""`manage.py raftq_worker` as a process."""

import inspect
import json
import os
import re
import socket
import sqlite3
import subprocess
import sys
import uuid
from contextlib import closing, suppress
from pathlib import Path

import django
import pytest
from django_shop import Shop, stop
from support.contrib_processes import running
from support.waiting import until

from raftq.cli.messages.worker import worker as raftq_worker
from raftq.contrib.django.management.commands.raftq_worker import Command

pytestmark = pytest.mark.cluster


@pytest.fixture
def shop(tmp_path):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")}
    return Shop(tmp_path, database)


@pytest.fixture
def nowhere():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"raftq://127.0.0.1:{unused.getsockname()[1]}"


def query(shop, statement):
    with closing(sqlite3.connect(shop.log.with_name("db"), timeout=60)) as database:
        return database.execute(statement).fetchall()


def create_tables(shop):
    """Unlike `migrate`, this needs no process."""
    query(shop, "CREATE TABLE shop_order (id INTEGER PRIMARY KEY, name)")
    query(shop, "CREATE TABLE shop_run (id INTEGER PRIMARY KEY, name, attempt, process INTEGER)")


def send(client, task, *args):
    client.send("default", json.dumps({"task": f"shop.tasks.{task}", "args": args}).encode())


def test_it_has_the_options_of_raftq_worker():
    own = {"handler", "app", "servers", "context"}
    theirs = inspect.signature(raftq_worker).parameters.keys() - own
    ours = vars(Command().create_parser("manage.py", "raftq_worker").parse_args([]))
    assert {*theirs, "url", "timeout", "tls_ca", "token_file"} <= ours.keys()


def test_processes_set_up_django_before_hooks_and_get_the_flags(shop, raftq_cluster, raftq_client, nowhere):
    shop.configure(url=nowhere)
    create_tables(shop)
    hooks = ["--middleware=shop.hooks:around", "--on-start=shop.hooks:start"]
    hooks += ["--on-stop=shop.hooks:stop"]
    with shop.worker("--processes=1", "--url", raftq_cluster.url, "--json", *hooks) as worker:
        shop.wait_for_log("consuming 'default'")
        send(raftq_client, "forward", "forwarded")
        until(lambda: query(shop, "SELECT * FROM shop_run"))
        # A worker that fetched ahead would requeue the second one, and so raise its attempt.
        send(raftq_client, "record", "slow", 1.2)
        send(raftq_client, "record", "waiting")
        until(lambda: len(query(shop, "SELECT * FROM shop_run")) == 3)
        stop(worker)
    runs = query(shop, f"SELECT name, attempt, process = {worker.pid} FROM shop_run")
    assert runs == [("forwarded", 1, False), ("slow", 1, False), ("waiting", 1, False)]
    called = [name for (name,) in query(shop, "SELECT name FROM shop_order")]
    assert called == ["start", *["around"] * 4, "stop"]
    assert '{"succeeded": 4, "failed": 0, "abandoned": 0}' in shop.log.read_text()


def test_async_hooks_get_working_connections(shop, raftq_cluster):
    shop.configure(url=raftq_cluster.url)
    create_tables(shop)
    hooks = "--on-start=shop.hooks:start_async", "--on-stop=shop.hooks:stop_async"
    with shop.worker(*hooks) as worker:
        shop.wait_for_log("consuming 'default'")
        stop(worker)
    assert query(shop, "SELECT name FROM shop_order") == [("start",), ("stop",)]


def test_a_worker_that_waits_for_the_cluster_stops_cleanly(shop, nowhere):
    shop.configure(url=nowhere, timeout="100ms")
    with shop.worker() as worker:
        shop.wait_for_log("cannot reach the queues")
        stop(worker)


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
def test_a_worker_that_waits_for_the_cluster_is_ready_and_sends_heartbeats(shop, nowhere):
    shop.configure(url=nowhere)
    name = f"raftq-test-{uuid.uuid4()}"
    variables = {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "400000"}
    lines = []
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")

        def has_heartbeats():
            with suppress(BlockingIOError):
                while True:
                    lines.extend(manager.recv(4_096, socket.MSG_DONTWAIT).decode().splitlines())
            return lines.count("WATCHDOG=1") >= 3

        with shop.worker(env=variables) as worker:
            until(has_heartbeats, seconds=90)
            stop(worker)
    assert lines.index("READY=1") < lines.index("WATCHDOG=1")


@pytest.mark.parametrize("options", [{"no_such_option": 1}, {}])
def test_a_failed_start_is_an_error_in_the_journal(shop, options):
    shop.configure(**options)
    stream = shop.log.stat()
    variables = {"JOURNAL_STREAM": f"{stream.st_dev}:{stream.st_ino}"}
    with shop.worker("--queue=unlisted", env=variables) as worker:
        assert worker.wait(60) == 1
    lines = shop.log.read_text().splitlines()
    assert lines
    assert all(line.startswith("<3>") for line in lines)


def test_the_guide(tmp_path, raftq_cluster):
    page = (Path(__file__).parents[3] / "docs/tasks/django.md").read_text()
    page = page.replace("raftq://127.0.0.1:7400", raftq_cluster.url)
    if django.VERSION < (6,):
        page = page.replace("from django.tasks", "from django_tasks")
    (tmp_path / "shop").mkdir()
    (tmp_path / "settings.py").write_text(
        'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}\n'
    )
    for name, code in re.findall(r"```python\n# (.*?)\n(.*?)```", page, re.DOTALL):
        with (tmp_path / name).open("a") as file:
            file.write(code)
    env = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONUNBUFFERED": "1"}
    migrate = [sys.executable, "-m", "django", "migrate", "--verbosity=0"]
    subprocess.run(migrate, cwd=tmp_path, env=os.environ | env, check=True)
    view = "import django; django.setup()\n" + (tmp_path / "in a view").read_text()
    subprocess.run([sys.executable, "-c", view], cwd=tmp_path, env=os.environ | env, check=True)
    output, log = tmp_path / "output", tmp_path / "log"  # In one file, a log line could split a `print`.
    with (
        output.open("w") as stdout,
        log.open("w") as stderr,
        running("django", "raftq_worker", env=env, cwd=tmp_path, stdout=stdout, stderr=stderr) as worker,
    ):
        until(lambda: "receipt for order 17" in output.read_text())
        until(lambda: "schedule 'digest': next run at" in log.read_text())
        stop(worker)


def test_a_closed_output_is_no_error(shop):
    with shop.start("manage", "raftq_worker", "--help", preexec_fn=lambda: os.close(1)) as process:
        assert process.wait(60) == 0
    assert shop.log.read_text() == ""
