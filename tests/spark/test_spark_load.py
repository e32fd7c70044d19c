"""Goal: a load on executors gives true figures whatever their clocks say, or a clear error and no figures.

Method: a stand-in for Spark runs the real task in processes. test_spark_load_cluster.py uses a real cluster.
"""

import asyncio
import os
import random
import subprocess
import sys
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from pyspark import cloudpickle
from spark_live import live_cluster
from spark_wrong_clock import wrong_clock

from raftq.bench.load import spark_generators
from raftq.bench.load.generator_protocol import Target
from raftq.bench.load.spark_generators import DriverClock, Executors, Hello, Roster, SignedStream, check_reach
from raftq.bench.load.workload import Workload
from raftq.embedded.tls import local_certificates
from raftq.errors import ConnectionFailed, InvalidArgument, RaftqError

HOUR = 3_600
RUN_TASK = "import pickle, sys; task, number = pickle.load(sys.stdin.buffer); task(number)"


class ProcessSpark:
    """Runs each task in a process, after that task's line of Python."""

    def __init__(self, *preludes):
        self.sparkContext = self
        self.preludes = preludes
        self.processes = []

    def getConf(self):  # noqa: N802
        return {"spark.driver.host": "127.0.0.1"}

    def setJobGroup(self, *_):  # noqa: N802
        """There is only one job."""

    def cancelJobGroup(self, _):  # noqa: N802
        for process in self.processes:
            process.kill()

    def parallelize(self, *_):
        return self

    def foreach(self, task):
        for number, prelude in enumerate(self.preludes):
            command = [sys.executable, "-c", f"{prelude}\n{RUN_TASK}"]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE)
            self.processes.append(process)
            os.write(process.stdin.fileno(), cloudpickle.dumps((task, number)))
        errors = [process.communicate()[1].decode() for process in self.processes]
        if any(errors):
            raise RuntimeError("".join(errors))


def run(spark, url, workload=None, *, generators=2, wait_seconds=120, **options):
    workload = workload or Workload(rate=50, seconds=1)
    executors = Executors(spark, wait_seconds)
    return asyncio.run(executors.run_load(workload, Target(url), generators=generators, **options))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with live_cluster(tmp_path_factory.mktemp("data")) as running:
        yield running


# --- Clocks ------------------------------------------------------------------------------------


def errors_of_clock(own_time_at, *, exchanges=3_000):
    """The clock after exchanges with long and uneven delays, and its true error after each."""
    choices, now, errors = random.Random(1), 0.0, []
    clock = DriverClock(lambda: own_time_at(now))
    for number in range(exchanges):
        asked = clock.own_clock()
        driver_time = now = now + 0.0001
        now += choices.choice([0.0001, 0.02, 0.5])
        if number > 50:
            errors.append(abs(clock.now() - now))
        clock.add_exchange(asked=asked, driver_time=driver_time, answered=clock.own_clock())
        if number == 50:
            clock.settle()
        now += 0.2
    return clock, errors


@pytest.mark.parametrize("offset", [-365 * 24 * HOUR, 0.003, HOUR])
@pytest.mark.parametrize("speed", [1 - 90e-6, 1, 1 + 90e-6])
def test_a_wrong_and_drifting_clock_is_corrected_within_the_stated_error(offset, speed):
    clock, errors = errors_of_clock(lambda now: now * speed + offset)
    assert max(errors) <= clock.error < 0.002


@pytest.mark.parametrize("jump", [-5, 5])
def test_a_clock_that_jumps_is_corrected_and_the_jump_is_stated(jump):
    clock, errors = errors_of_clock(lambda now: now + jump * (now > 500))
    assert errors[-1] < 0.002
    assert clock.error == pytest.approx(5, abs=0.6)


@pytest.mark.cluster
@pytest.mark.parametrize("shift", [HOUR, pytest.param(-HOUR, marks=pytest.mark.soak)])
def test_latencies_between_generators_with_wrong_clocks(cluster, tmp_path, shift):
    """The producer is in the first generator, and the consumer in the second."""
    folders = [wrong_clock(tmp_path / str(each), each) for each in (shift, -shift)]
    preludes = [f"import runpy; runpy.run_path('{each}/sitecustomize.py')" for each in folders]
    report = run(ProcessSpark(*preludes), cluster.url)
    assert all((folder / "used").exists() for folder in folders)
    assert report.sent == report.received == report.receive.count > 0
    assert (report.lost, report.duplicated) == (0, 0)
    for histogram in report.acknowledge, report.receive:
        assert 0 < histogram.percentile_ms(50) <= histogram.percentile_ms(100) < 120_000
    assert 0 < report.clock_error_ms < 120_000


# --- Losses and refusals -----------------------------------------------------------------------


@pytest.mark.cluster
def test_a_lost_consumer_ends_the_run_without_figures_and_without_queues(cluster):
    spark = ProcessSpark("", "")
    with pytest.raises(RaftqError, match=r"Spark executor was lost, so there is no result"):
        run(spark, cluster.url, Workload(rate=50, seconds=600), on_second=lambda _: spark.processes[1].kill())
    assert not cluster.client.list_queues()


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("prelude", "reason"),
    [
        ("import sys; sys.modules['raftq'] = None", r"it cannot import raftq\S*"),
        ("import raftq.version; raftq.version.VERSION = '0.1.0'", "it has raftq 0.1.0"),
    ],
    ids=["missing", "older"],
)
def test_an_executor_without_this_raftq_is_named(cluster, prelude, reason):
    with pytest.raises(RaftqError, match=rf"^no generator starts on \S+: {reason}; install raftq"):
        run(ProcessSpark(prelude), cluster.url, generators=1)


@pytest.mark.cluster
def test_a_task_that_never_joins_is_not_awaited_forever(cluster):
    with pytest.raises(RaftqError, match="started only 0 of 1 generator within"):
        run(ProcessSpark("import time; time.sleep(600)"), cluster.url, generators=1, wait_seconds=0.3)


def test_a_loopback_cluster_is_refused_only_for_executors_on_other_machines():
    local = "raftq://ada:planted@localhost:7400"
    check_reach(local, "here", own="192.0.2.1", other="192.0.2.1")
    check_reach(local, "here", own="127.0.1.1", other="127.0.0.1")
    check_reach("raftq://192.0.2.9", "there", own="192.0.2.1", other="192.0.2.2")
    with pytest.raises(InvalidArgument, match="on there cannot reach the cluster at localhost:7400"):
        check_reach(local, "there", own="192.0.2.1", other="192.0.2.2")


def test_a_repeated_task_or_a_wrong_key_is_turned_away_and_silence_is_a_loss(monkeypatch):
    async def join(server, key):
        address = server.sockets[0].getsockname()
        stream = SignedStream(*await asyncio.open_connection(*address), key, "generator")
        streams.append(stream)
        stream.write(Hello(0, "there"))
        stream.write(None)
        return stream

    connection = SimpleNamespace(url="raftq://127.0.0.1")
    roster = Roster(SimpleNamespace(shares=[0], key=b"right", connection=connection))
    streams = []

    async def scenario():
        async with await asyncio.start_server(roster.serve, "127.0.0.1") as server:
            with pytest.raises(ConnectionFailed, match="closed"):
                await (await join(server, b"wrong")).read()
            first = await join(server, b"right")
            [channel] = await roster.links()
            with pytest.raises(ConnectionFailed, match="closed"):
                await (await join(server, b"right")).read()
            monkeypatch.setattr(spark_generators, "SILENCE_SECONDS", 0.05)
            first.write("of the first")
            assert await channel.receive() == "of the first"
            with pytest.raises(RaftqError, match=r"executor was lost.* on there is gone: it was silent"):
                await channel.receive()
            for stream in streams:
                stream.close()

    asyncio.run(scenario())


# --- On Spark ----------------------------------------------------------------------------------


def test_too_few_task_slots_are_refused(spark):
    assert Executors(spark).reserve(None) == 1
    with pytest.raises(InvalidArgument, match=r"1 task slot for 3 generators.*--generators 1$"):
        Executors(spark).reserve(3)


def test_executors_need_neither_the_drivers_variables_nor_its_ca_file(spark, tmp_path, monkeypatch):
    local_certificates(tmp_path)
    files = {"tls_cert": "node.pem", "tls_key": "node.key", "tls_ca": "ca.pem"}
    tls = {name: tmp_path / file for name, file in files.items()}
    monkeypatch.setenv("RAFTQ_TLS_CA", str(tls["tls_ca"]))
    monkeypatch.setenv("RAFTQ_USER", "admin")
    monkeypatch.setenv("RAFTQ_PASSWORD", "a-planted-password")
    with live_cluster(tmp_path / "data", admin_password="a-planted-password", **tls) as secured:
        url = "raftqs://" + secured.url.rpartition("//")[2].rpartition("@")[2]
        workload = Workload(rate=50, seconds=1, queue_options={"encrypted": True})
        report = run(spark, url, workload, generators=1)
    assert report.sent == report.received > 0
