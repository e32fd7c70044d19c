"""A running parent replaces a dead child after the installed package has been upgraded or rolled back.

The parent sends pickles to its child, so their classes must keep the released names.
"""

import os
import signal
import subprocess
import sys
import urllib.request
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from compat_processes import CURRENT, LEVELS, RELEASES, spawn, wait_for

from raftq.embedded import Node
from raftq.jobs import Jobs

pytestmark = pytest.mark.cluster

HOLDER = f"""
import os, signal, sys, time
from raftq.embedded import Node

with Node(data="data", run_in="process", max_feature_level={LEVELS[RELEASES[-1]]}) as node:
    first = node.pid
    print("running", flush=True)
    input()
    os.kill(first, signal.SIGTERM)
    while node.pid in (None, first):
        time.sleep(0.05)
    node.ready()
"""
DIALER = """
import asyncio
from types import SimpleNamespace
from raftq.embedded.runtime import LoopRuntime

print("running", flush=True)
input()
node = SimpleNamespace(_options=SimpleNamespace(tls_ca=None))
asyncio.run(LoopRuntime._dial(node, "raftq://127.0.0.1:1", "token", "ab"))  # This connects only on first use.
"""
SUPERVISOR = """
import subprocess, sys
from raftq.cli.servers.node_processes import children_of
from raftq.cli.servers.node_settings import NodeSettings

[child] = children_of([NodeSettings(name="n1", data="data", listen="127.0.0.1:0", peer_listen="127.0.0.1:0")], None)
print("running", flush=True)
input()
program = "from raftq.cli.servers.node_processes import read_assignment; assert read_assignment().settings.name == 'n1'"
subprocess.run([sys.executable, "-c", program], input=child.settings(None), check=True)
"""
LATE_IMPORT = """
import raftq
{first}
print("running", flush=True)
input()
try:
    raftq.Client
    {late}
except ImportError as error:
    print(error)
else:
    print("loaded")
"""
HANDLER = """
import os, pathlib

def handle(message):
    if message.body == b"crash" and message.delivery_count == 1:
        os._exit(3)
    pathlib.Path(message.body.decode()).touch()
"""
TASKS = """
import os, pathlib, time
from raftq.jobs import Jobs, current

jobs = Jobs(queue_options={"visibility_timeout": 1, "backoff": 0.01})

@jobs.task(name="export")
def export():
    if not pathlib.Path("first").exists():
        pathlib.Path("first").touch()
        while not pathlib.Path("switched").exists():
            time.sleep(0.02)
        os._exit(3)
    try:
        while not pathlib.Path("stopped").exists():
            current().report(1)
            pathlib.Path("reported").touch()
            time.sleep(0.02)
    except BaseException as error:
        pathlib.Path("stopped").write_text(type(error).__name__)
        raise
"""


class Installation:
    """A directory from which processes import raftq, first one version and then another."""

    def __init__(self, directory, first, second):
        self._second = second
        self.directory = directory
        self._package = directory / "raftq"
        self._package.symlink_to(first / "raftq")

    def switch(self):
        self._package.unlink()
        self._package.symlink_to(self._second / "raftq")

    @contextmanager
    def running(self, *arguments):
        """Run Python with a log file, and stop it with all its children at the end."""
        with (
            (self.directory / "log").open("w") as log,
            spawn(
                self.directory, *arguments, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True
            ) as process,
        ):
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def log(self):
        return (self.directory / "log").read_text()

    def wait_for(self, what, condition):
        """Wait for the condition, and fail as soon as a process has logged a traceback."""
        wait_for(what, lambda: condition() or "Traceback" in self.log())
        assert "Traceback" not in self.log(), self.log()


@pytest.fixture(params=["upgrade", "rollback"])
def installed(request, tree_of, tmp_path):
    release = tree_of(RELEASES[-1])
    if request.param == "rollback":
        return Installation(tmp_path, CURRENT, release)
    return Installation(tmp_path, release, CURRENT)


def test_an_application_restarts_its_embedded_node(installed):
    with installed.running("-c", HOLDER) as holder:
        installed.wait_for("the node", lambda: "running" in installed.log())
        installed.switch()
        print(file=holder.stdin, flush=True)
        installed.wait_for("the new node", lambda: holder.poll() is not None)
        assert holder.returncode == 0, installed.log()


def test_a_node_loads_its_link_to_other_clusters(installed):
    with installed.running("-c", DIALER) as dialer:
        installed.wait_for("the imports", lambda: "running" in installed.log())
        installed.switch()
        print(file=dialer.stdin, flush=True)
        installed.wait_for("the link", lambda: dialer.poll() is not None)
        assert dialer.returncode == 0, installed.log()


@pytest.mark.parametrize("installed", ["upgrade"], indirect=True)
@pytest.mark.parametrize(
    ("first", "late", "says"),
    [
        ("raftq.Client", "raftq.FederatedClient", "restart the process"),
        ("raftq.Client", "raftq.Worker", "restart the process"),
        ("raftq.Client", "from raftq.jobs import Jobs", "restart the process"),
        ("", "raftq.FederatedClient, raftq.Worker; from raftq.jobs import Jobs", "loaded"),
    ],
    ids=["federation", "worker", "jobs", "no-client"],
)
def test_a_late_import_works_or_asks_for_a_restart(installed, first, late, says):
    with installed.running("-c", LATE_IMPORT.format(first=first, late=late)) as program:
        installed.wait_for("the imports", lambda: "running" in installed.log())
        installed.switch()
        print(file=program.stdin, flush=True)
        installed.wait_for("the late import", lambda: program.poll() is not None)
        assert installed.log().strip().endswith(says)


def test_a_child_of_a_node_reads_the_settings_of_its_supervisor(installed):
    with installed.running("-c", SUPERVISOR) as supervisor:
        installed.wait_for("the settings", lambda: "running" in installed.log())
        installed.switch()
        print(file=supervisor.stdin, flush=True)
        installed.wait_for("the child", lambda: supervisor.poll() is not None)
        assert supervisor.returncode == 0, installed.log()


def test_a_worker_replaces_a_handler_process(installed):
    (installed.directory / "handlers.py").write_text(HANDLER)
    with Node(data=installed.directory / "data") as node, node.client() as client:
        client.create_queue("jobs")
        client.send("jobs", b"first")
        command = ["-m", "raftq", "worker", "handlers:handle", "--queue", "jobs", "--processes", 1]
        with installed.running(*command, "--url", node.url):
            installed.wait_for("the first job", (installed.directory / "first").exists)
            installed.switch()
            client.send("jobs", b"crash")
            installed.wait_for("the second attempt", (installed.directory / "crash").exists)


@pytest.mark.parametrize("installed", ["upgrade"], indirect=True)
def test_a_superseded_attempt_stops_under_a_worker_of_the_release(installed):
    directory = installed.directory
    (directory / "tasks.py").write_text(TASKS)
    with Node(data=directory / "data") as node, closing(Jobs(node.url)) as jobs:
        command = ["-m", "raftq", "worker", "--app", "tasks:jobs", "--processes", 1]
        with installed.running(*command, "--url", node.url) as worker:
            installed.wait_for("the worker", lambda: "consuming" in installed.log())
            job = jobs.remote("export").enqueue()
            installed.wait_for("the first attempt", (directory / "first").exists)
            installed.switch()
            (directory / "switched").touch()
            installed.wait_for("the second attempt", (directory / "reported").exists)
            worker.send_signal(signal.SIGSTOP)
            wait_for("the expiry", lambda: job.status().state != "in_flight")
            worker.send_signal(signal.SIGCONT)
            job.result(100)
            assert (directory / "stopped").read_text() == "Superseded"
            assert "Traceback" not in installed.log()


def workers_of(supervisor):
    """The ids of the gateway's worker processes."""
    children = Path(f"/proc/{supervisor.pid}/task/{supervisor.pid}/children").read_text().split()
    return [int(pid) for pid in children if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes()]


@pytest.mark.skipif(sys.platform != "linux", reason="finds the worker processes in /proc")
def test_a_gateway_replaces_its_worker_processes(installed):
    pytest.importorskip("uvicorn", reason="needs the extra gateway")

    def is_serving():
        urls = [each for each in installed.log().split() if each.startswith("http://")]
        if not urls:
            return False
        with suppress(OSError), urllib.request.urlopen(f"{urls[0]}/health/live", timeout=1):
            return True
        return False

    with Node(data=installed.directory / "data") as node:
        command = ["-m", "raftq", "gateway", "--workers", 2, "--listen", "127.0.0.1:0"]
        with installed.running(*command, "--url", node.url) as supervisor:
            installed.wait_for("the gateway", is_serving)
            wait_for("both workers", lambda: len(workers_of(supervisor)) == 2)
            old = workers_of(supervisor)
            for pid in old:
                os.kill(pid, signal.SIGSTOP)
            installed.switch()
            for pid in old:
                os.kill(pid, signal.SIGKILL)
            installed.wait_for("a new worker", is_serving)
