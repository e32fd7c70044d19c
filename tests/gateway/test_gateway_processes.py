"""Real gateway processes: workers, shutdown, crashes, and the shipped HAProxy configuration."""

import asyncio
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from uuid import uuid4

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from gateway_support import Site, bodies, command, connect, create, delete, http, receive, send, until

import raftq
from raftq.embedded.launcher.processes import Processes

pytestmark = pytest.mark.cluster

HAPROXY = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
CONFIG = Path(__file__).parents[2] / "deploy" / "haproxy" / "haproxy.cfg"


def gateway(url, *options):
    return command("gateway", "--url", url, "--listen", "127.0.0.1:0", *options)


def test_dev_and_workers_share_handles_and_stop_cleanly(tmp_path):
    with (
        command("dev", "--gateway", "--nodes", 1, "--port", 0, "--data", tmp_path) as (dev, where),
        gateway(where["url"], "--workers", 2) as (process, started),
        closing(connect(where["gateway"])) as first,
        closing(connect(started["endpoint"])) as second,
        raftq.Client(where["url"]) as native,
        ThreadPoolExecutor() as pool,
    ):
        for each in (dev, process):
            each.send_signal(signal.SIGHUP)
        url = create(first, "jobs")
        send(first, url, "a")
        held = receive(second, url)
        poll = pool.submit(receive, second, url, WaitTimeSeconds=20)
        until(lambda: native.describe_queue("jobs").outlook.waiting_consumers)
        process.terminate()
        assert (poll.result(timeout=9), process.wait()) == ([], 0)
        delete(first, url, held)
        assert native.describe_queue("jobs").settled == 1
    assert dev.returncode == 0


def test_dev_keeps_its_key_and_encrypts_only_on_request(tmp_path):
    dev = ("dev", "--gateway", "--nodes", 1, "--port", 0, "--data", tmp_path)
    with command(*dev) as (_, where), closing(connect(where["gateway"])) as sqs:
        send(sqs, create(sqs, "orders"), "plain words")
        send(sqs, create(sqs, "cards", SqsManagedSseEnabled="true"), "secret words")
    stored = b"".join(each.read_bytes() for each in tmp_path.rglob("segment-*") if each.is_file())
    assert (b"plain words" in stored, b"secret words" in stored) == (True, False)
    assert (tmp_path / "encryption-key").stat().st_mode & 0o777 == 0o600
    with command(*dev) as (_, where), closing(connect(where["gateway"])) as sqs:
        assert bodies(receive(sqs, "cards", WaitTimeSeconds=20)) == ["secret words"]
        line = [sys.executable, "-m", "raftq", "receive", "orders", "--url", where["url"]]
        assert b"plain words" in subprocess.check_output(line)


def workers_of(process):
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    workers = set()
    for pid in children:
        with suppress(OSError):  # It has just ended.
            if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes():
                workers.add(int(pid))
    return workers


@pytest.mark.skipif(sys.platform != "linux", reason="finds the workers in /proc")
def test_killed_workers_are_replaced_and_leave_no_open_requests(tmp_path):
    def metric(name):
        page = http("GET", f"{started['endpoint']}/metrics").text
        return sum(map(float, re.findall(rf"^raftq_gateway_{name}\S* (\S+)", page, re.MULTILINE)))

    with (
        closing(Site(tmp_path)) as site,
        gateway(site.url, "--workers", 2) as (process, started),
        closing(connect(started["endpoint"])) as sqs,
        ThreadPoolExecutor() as pool,
    ):
        url = create(sqs, "jobs")
        poll = pool.submit(receive, sqs, url, WaitTimeSeconds=20)
        until(lambda: metric("requests_in_progress") == 1, seconds=90)
        for pid in (killed := workers_of(process)):
            os.kill(pid, signal.SIGKILL)
        assert isinstance(poll.exception(), BotoCoreError)
        until(lambda: metric("requests_in_progress") == 0, seconds=90)
        until(lambda: len(workers_of(process) - killed) == 2)
        assert metric("requests_total") >= 1
        assert send(sqs, url, "x")["Successful"]


@pytest.fixture
def nodes(tmp_path):
    with asyncio.Runner() as runner:
        nodes = Processes(3, data=tmp_path, groups=1)
        runner.run(nodes.start())
        yield nodes
        nodes.kill_all()
        runner.run(nodes.stop())


@contextmanager
def balancer(nodes, endpoints):
    """Yields the SQS endpoint and the raftq URL."""
    with socket.create_server(("127.0.0.1", 0)) as http, socket.create_server(("127.0.0.1", 0)) as tcp:
        variables = {"SQS_BIND": f"fd@{http.fileno()}", "RAFTQ_BIND": f"fd@{tcp.fileno()}"}
        for number, endpoint in enumerate(endpoints, 1):
            variables[f"GATEWAY_{number}"] = endpoint.removeprefix("http://")
        for number, addresses in enumerate(nodes.addresses.values(), 1):
            variables[f"NODE_{number}"] = addresses.clients
            variables[f"NODE_{number}_ADMIN"] = addresses.admin.rpartition(":")[2]
        inherited = (http.fileno(), tcp.fileno())
        with subprocess.Popen(
            [HAPROXY, "-db", "-f", CONFIG], env=os.environ | variables, pass_fds=inherited
        ) as process:
            try:
                yield (f"http://127.0.0.1:{http.getsockname()[1]}", f"raftq://127.0.0.1:{tcp.getsockname()[1]}")
            finally:
                process.kill()


@pytest.mark.skipif(not HAPROXY, reason="needs haproxy: apt-get install haproxy")
def test_nothing_is_lost_when_a_gateway_and_the_leader_are_killed_under_load(nodes):
    sent, received = set(), set()
    stop_sending, stop_receiving = threading.Event(), threading.Event()

    def produce(publish):
        while not stop_sending.wait(0.02):
            texts = [uuid4().hex for _ in range(5)]
            with suppress(BotoCoreError, ClientError):
                publish(texts)
                sent.update(texts)

    def send_by_sqs(texts):
        assert not send(sqs, "load", *texts)["Failed"]

    def consume():
        while not stop_receiving.is_set():
            with suppress(BotoCoreError, ClientError):
                if messages := receive(sqs, "load", WaitTimeSeconds=1):
                    received.update(bodies(messages))
                    assert not delete(sqs, "load", messages)["Failed"]

    def make_progress():
        target = len(sent) + 200
        until(lambda: len(received) > target, seconds=60)

    with ExitStack() as stack:
        enter = stack.enter_context
        (victim, first), (_, second) = (enter(gateway(nodes.url)) for _ in range(2))
        endpoint, url = enter(balancer(nodes, (first["endpoint"], second["endpoint"])))
        sqs, direct = (enter(closing(connect(each))) for each in (endpoint, first["endpoint"]))
        native, pool = enter(raftq.Client(url)), enter(ThreadPoolExecutor(4))
        stack.callback(stop_sending.set)
        stack.callback(stop_receiving.set)
        create(direct, "load", VisibilityTimeout=2)
        send(direct, create(direct, "held", VisibilityTimeout=600), "x")
        held = receive(direct, "held")
        publishers = (send_by_sqs, lambda texts: native.send_many("load", [*map(str.encode, texts)]))
        producers = [pool.submit(produce, each) for each in publishers]
        consumers = [pool.submit(consume) for _ in range(2)]
        make_progress()
        victim.kill()
        make_progress()
        nodes.kill(native.describe_queue("load").partitions[0].leader)
        make_progress()
        stop_sending.set()
        for each in producers:
            each.result()
        until(lambda: not native.describe_queue("load").depth)
        stop_receiving.set()
        for each in consumers:
            each.result()
        assert sent <= received

        # A connection's deliveries would have been requeued by now.
        assert receive(sqs, "held", WaitTimeSeconds=2) == []
        delete(sqs, "held", held)
        native.close()
        with raftq.Client(url) as late:
            assert late.describe_queue("held").settled == 1

        until(lambda: readiness(second["endpoint"]) == 200)
        nodes.kill(next(filter(nodes.is_running, nodes.names)))
        until(lambda: readiness(second["endpoint"]) == 503)


def readiness(endpoint):
    with closing(HTTPConnection(endpoint.removeprefix("http://"))) as connection:
        connection.request("GET", "/health/ready")
        return connection.getresponse().status
