"""`raftq bench load --master` on a standalone cluster, whose two workers have wrong clocks."""

import json
import os
import re
import signal
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from support.waiting import until

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_live import live_cluster
from spark_standalone import SITE_SETTINGS, process, standalone
from spark_wrong_clock import wrong_clock

from raftq.spark.session import python_path

pytestmark = [pytest.mark.soak, pytest.mark.spark, pytest.mark.together("standalone"), pytest.mark.timeout(900)]
PASSWORD = "a-planted-password"
SHIFTS = {"ahead": 3_600, "behind": -600}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Spark logs at its default level, and keeps the event log from which its UI is built."""
    directory = tmp_path_factory.mktemp("site")
    (events := directory / "events").mkdir()
    settings = SITE_SETTINGS | {
        "spark.eventLog.enabled": "true",
        "spark.eventLog.compress": "false",
        "spark.eventLog.dir": events.as_uri(),
        "spark.log.level": "INFO",
    }
    variables = {}
    for name, seconds in SHIFTS.items():
        folder = wrong_clock(directory / f"clock-{name}", seconds)
        variables[name] = {"PYTHONPATH": f"{folder}{os.pathsep}{python_path() or ''}"}
    with ExitStack() as stack:
        master = stack.enter_context(standalone(directory, list(SHIFTS), settings, variables))
        with mock.patch.dict(os.environ, RAFTQ_USER="admin", RAFTQ_PASSWORD=PASSWORD):
            data = tmp_path_factory.mktemp("data")
            cluster = stack.enter_context(live_cluster(data, admin_password=PASSWORD))
        yield SimpleNamespace(directory=directory, master=master, cluster=cluster)


@contextmanager
def load(site, name, *options):
    """The command's process, and the file with its output."""
    log = site.directory / f"{name}.log"
    command = (sys.executable, "-m", "raftq", "bench", "load", "--master", site.master)
    options = ("--generators=2", "--rate=50", "--json", *options)
    url = site.cluster.url.replace("//", f"//admin:{PASSWORD}@")
    with process(log, *command, *options, RAFTQ_URL=url) as running:
        yield running, log


def wait_until_measuring(running, log):
    until(lambda: " measure " in log.read_text() or running.poll() is not None, seconds=300, every=0.2)
    assert running.poll() is None, log.read_text()[-9000:]


def processes_in(directory):
    """The command lines of the processes that run below a worker's directory, by process id."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (folder / "cwd").readlink().is_relative_to(directory):
                found[int(folder.name)] = (folder / "cmdline").read_bytes()
    return found


def test_wrong_clocks_change_no_latency_and_no_log_has_the_password(site):
    with load(site, "clocks", "--seconds=3") as (running, log):
        status = running.wait()
    output = log.read_text()
    assert status == 0 or "did not keep up" in output, output[-9000:]  # The machine may be busy.
    report, _ = json.JSONDecoder().raw_decode(output, re.search(r'\{\s*"url"', output).start())
    assert all((site.directory / f"clock-{name}" / "used").exists() for name in SHIFTS)
    assert (report["generators"], report["lost"], report["duplicated"]) == (2, 0, 0)
    assert report["sent"] == report["received"] == report["receive_latency"]["count"] > 0
    assert 0 < report["receive_latency"]["p50_ms"] <= report["receive_latency"]["max_ms"] < 60_000
    patterns = ("*.log", "events/**/*", "*/app-*/*/std*")
    files = [path for each in patterns for path in site.directory.glob(each) if path.is_file()]
    written = b"".join(map(Path.read_bytes, files))
    assert b"SparkListenerTaskEnd" in written
    assert b"Finished task" in written
    assert PASSWORD.encode() not in written


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_lost_executor_gives_an_error_and_no_figures(site, fault):
    """Freezing its Python too imitates a machine that has left the network."""
    with load(site, fault.name, "--seconds=600") as (running, log):
        wait_until_measuring(running, log)
        found = processes_in(site.directory / "behind")
        executors = [pid for pid, command in found.items() if b"ExecutorBackend" in command]
        assert len(executors) == 1
        victims = executors if fault == signal.SIGKILL else list(found)
        try:
            for victim in victims:
                os.kill(victim, fault)
            status = running.wait(timeout=180)
        finally:
            for victim in victims if fault == signal.SIGSTOP else ():
                with suppress(ProcessLookupError):
                    os.kill(victim, signal.SIGKILL)
    output = log.read_text()
    assert status == 1
    assert "a Spark executor was lost, so there is no result" in output, output[-9000:]
    assert '"sent"' not in output
    assert PASSWORD not in output
    assert not site.cluster.client.list_queues()


def test_ctrl_c_deletes_the_queues(site):
    with load(site, "interrupted", "--seconds=600") as (running, log):
        wait_until_measuring(running, log)
        os.killpg(running.pid, signal.SIGINT)
        assert running.wait(timeout=120) == 130, log.read_text()[-9000:]
    assert not site.cluster.client.list_queues()
