"""A running parent needs a new child after raftq's files were replaced, and asks for a restart."""

import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from compat_processes import CURRENT, spawn, wait_for

from bench.machines import Machines
from raftq.base.env.process import is_alive
from raftq.embedded import Node
from raftq.version import VERSION

pytestmark = pytest.mark.cluster

HOLDER = """
import logging, os, signal, sys, time
from raftq.embedded import Node

logging.basicConfig()
with Node(data="data", run_in="process", shared={shared}, max_feature_level=9) as node:
    print("running", flush=True)
    input()
    os.kill(node.pid, signal.SIGKILL if {shared} else signal.SIGTERM)
    input()
    assert node.pid is None
"""
LATE_IMPORT = """
import raftq
{first}
print("running", flush=True)
input()
try:
    {late}
except ImportError as error:
    print(error)
else:
    print("loaded")
"""
HANDLER = """
import pathlib, time

def handle(message):
    pathlib.Path(message.body.decode()).touch()
    while message.body == b"long" and not pathlib.Path("finish").exists():
        time.sleep(0.02)
"""


class Installation:
    """A directory from which processes import raftq, first one version and then another."""

    def __init__(self, directory, first, second, sentence):
        self._second = second
        self.sentence = sentence
        self.directory = directory
        self._package = directory / "raftq"
        self._package.symlink_to(first / "raftq")

    def switch(self):
        self._package.unlink()
        if self._second is not None:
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


@pytest.fixture(scope="module")
def later_release(tmp_path_factory):
    tree = tmp_path_factory.mktemp("later")
    shutil.copytree(CURRENT / "raftq", tree / "raftq")
    (tree / "raftq" / "version.py").write_text('VERSION = "99.0.0"')
    return tree


@pytest.fixture(params=["upgrade", "rollback", "later", "removal"])
def installed(request, release, tmp_path):
    if request.param == "upgrade":
        sentence = f"raftq {VERSION} was installed while the parent process was running another release; restart that"
        return Installation(tmp_path, release, CURRENT, sentence)
    if request.param == "rollback":
        second, change = release, "replaced by 0.9.0"
    elif request.param == "later":
        second, change = request.getfixturevalue("later_release"), "replaced by 99.0.0"
    else:
        second, change = None, "removed"
    sentence = f"raftq {VERSION} was {change} while this process was running; restart the process"
    return Installation(tmp_path, CURRENT, second, sentence)


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.soak_cases("upgrade-False", "rollback-True", "later-False", "removal-True")
def test_an_application_is_told_why_its_embedded_node_stays_down(installed, shared):
    with installed.running("-c", HOLDER.format(shared=shared)) as holder:
        installed.wait_for("the node", lambda: "running" in installed.log())
        installed.switch()
        print(file=holder.stdin, flush=True)
        installed.wait_for("the failure", lambda: "node process failed" in installed.log())
        print(file=holder.stdin, flush=True)
        installed.wait_for("the exit", lambda: holder.poll() is not None)
        assert holder.returncode == 0, installed.log()
        assert installed.log().count(installed.sentence) == 1


@pytest.mark.parametrize(
    ("installed", "first", "late"),
    [
        ("upgrade", "", "raftq.Client"),
        ("later", "", "raftq.Client"),
        ("upgrade", "raftq.Client", "raftq.FederatedClient"),
        ("rollback", "raftq.Client", "raftq.FederatedClient"),
        ("upgrade", "raftq.Client", "raftq.Worker"),
        ("rollback", "raftq.Client", "raftq.Worker"),
        ("upgrade", "raftq.Client", "from raftq.jobs import Jobs"),
        ("rollback", "raftq.Client", "from raftq.jobs import Jobs"),
        ("rollback", "from raftq.jobs import Jobs", "Jobs().worker()"),
    ],
    indirect=["installed"],
)
def test_a_late_import_asks_for_a_restart(installed, first, late):
    with installed.running("-c", LATE_IMPORT.format(first=first, late=late)) as program:
        installed.wait_for("the imports", lambda: "running" in installed.log())
        installed.switch()
        print(file=program.stdin, flush=True)
        installed.wait_for("the late import", lambda: program.poll() is not None)
        assert installed.log().strip().endswith("; restart the process")


@contextmanager
def worker_of(installed, *flags):
    """Yield a worker with these flags, and a client of its queue."""
    (installed.directory / "handlers.py").write_text(HANDLER)
    with Node(data=installed.directory / "data", max_feature_level=9) as node, node.client() as client:
        client.create_queue("jobs")
        command = ["-m", "raftq", "worker", "handlers:handle", "--queue", "jobs", "--url", node.url]
        with installed.running(*command, *flags) as worker:
            installed.wait_for("the worker", lambda: "consuming" in installed.log())
            yield worker, client


def waiting_jobs(client):
    """The bodies that the queue still has, with their failures."""
    return {message.body: message.failures for message in client.receive("jobs", max_messages=10, wait=5)}


@pytest.mark.campaign("installed")
def test_a_worker_that_needs_a_process_stops_and_fails_no_job(installed):
    with worker_of(installed, "--processes", 1, "--max-tasks", 1) as (worker, client):
        installed.switch()
        client.send_many("jobs", [b"first", b"second"])
        installed.wait_for("the exit", lambda: worker.poll() is not None)
        assert worker.returncode != 0
        assert installed.sentence in " ".join(installed.log().splitlines()[-1:])
        assert waiting_jobs(client) == {b"second": 0}


@pytest.mark.parametrize("installed", ["later"], indirect=True)
def test_a_worker_finishes_its_running_jobs_first(installed):
    with worker_of(installed, "--processes", 2, "--max-tasks", 1) as (worker, client):
        client.send("jobs", b"long")
        installed.wait_for("the long job", (installed.directory / "long").exists)
        installed.switch()
        client.send_many("jobs", [b"first", b"second"])
        installed.wait_for("the stop", lambda: "stopping" in installed.log())
        (installed.directory / "finish").touch()
        installed.wait_for("the exit", lambda: worker.poll() is not None)
        assert installed.log().count(installed.sentence) == 1
        assert waiting_jobs(client) == {b"second": 0}


@pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8")
def test_a_supervisor_of_nodes_says_why_a_process_stays_down(installed):
    command = ["-m", "raftq", "node", "--json"]
    with (
        Machines(installed.directory, 1) as machines,
        installed.running(*command, "--cluster", machines.cluster, *machines.options("n1", 2)) as supervisor,
    ):
        installed.wait_for("both processes", lambda: len(started(installed)) == 2 and '"listen"' in installed.log())
        first, second = started(installed)
        installed.switch()
        os.kill(second, signal.SIGKILL)
        installed.wait_for("the sentence", lambda: installed.sentence in installed.log())
        assert supervisor.poll() is None
        assert is_alive(first)


def started(installed):
    """The ids of the processes that a node's supervisor has started."""
    return [int(pid) for pid in re.findall(r"process started .*pid=(\d+)", installed.log())]


def workers_of(supervisor):
    """The ids of the gateway's worker processes."""
    children = Path(f"/proc/{supervisor.pid}/task/{supervisor.pid}/children").read_text().split()
    return [int(pid) for pid in children if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes()]


def has_started(worker):
    """Whether a gateway's worker has opened the pipe for its heartbeats."""
    with suppress(FileNotFoundError):
        return any(each.readlink().name == "heartbeats" for each in Path(f"/proc/{worker}/fd").iterdir())
    return False


@pytest.mark.skipif(sys.platform != "linux", reason="finds the worker processes in /proc")
@pytest.mark.campaign("installed")
def test_a_gateway_that_needs_a_worker_process_stops(installed):
    pytest.importorskip("uvicorn", reason="needs the extra gateway")

    def is_serving():
        urls = [each for each in installed.log().split() if each.startswith("http://")]
        if not urls:
            return False
        with suppress(OSError), urllib.request.urlopen(f"{urls[0]}/health/live", timeout=1):
            return True
        return False

    with Node(data=installed.directory / "data", max_feature_level=9) as node:
        command = ["-m", "raftq", "gateway", "--workers", 2, "--listen", "127.0.0.1:0"]
        with installed.running(*command, "--url", node.url) as supervisor:
            installed.wait_for("the gateway", is_serving)
            wait_for("both workers", lambda: len(workers_of(supervisor)) == 2)
            first, second = workers_of(supervisor)
            wait_for("their imports", lambda: has_started(first) and has_started(second))
            installed.switch()
            os.kill(first, signal.SIGKILL)
            installed.wait_for("the exit", lambda: supervisor.poll() is not None)
            assert installed.log().count(installed.sentence) == 1
            assert not Path(f"/proc/{second}").exists()
