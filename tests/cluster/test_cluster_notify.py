"""The node, gateway and worker commands under a service manager, which a socket of the test stands in for."""

import os
import signal
import socket
import subprocess
import sys
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from support.waiting import until

import raftq
from raftq.base.env.tls import certificates
from raftq.embedded import Node

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets and /proc"),
]

# The command with a short limit for frozen children. SIGUSR1 and SIGUSR2 block its main thread.
COMMAND = """
import os, signal, time
from raftq.base.env import service_manager
from raftq.cli import main

def spin(*_):
    while not os.path.exists("go-on"):
        pass

service_manager.IDLE_SECONDS = 4
signal.signal(signal.SIGUSR1, lambda *_: time.sleep(1_000))
signal.signal(signal.SIGUSR2, spin)
main()
"""

HANDLERS = """
import itertools, os, pathlib, time

SEEN_AT_IMPORT = [name for name in os.environ if name.startswith(("NOTIFY_", "WATCHDOG_"))]

def block(message):
    pathlib.Path("started").write_text(f"{os.getpid()} {SEEN_AT_IMPORT}")
    if message.body == b"gil":
        sum(itertools.repeat(0))
    time.sleep(1_000)

async def block_loop(message):
    block(message)

def fail():
    raise ValueError("no database")
"""

NODE = ("node", "--name", "n1", "--data", "data", "--listen", "127.0.0.1:0")
SINGLE = (*NODE, "--peer-listen", "127.0.0.1:0")


class Service:
    """A command, and what it has told its manager."""

    def __init__(self, directory, stack, arguments, *, is_abstract=False, program=COMMAND, **more):
        address = f"@raftq-test-{uuid.uuid4()}" if is_abstract else "notify"
        self.socket = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        # A socket's path has at most 107 bytes.
        descriptor = os.open(directory, os.O_PATH)
        stack.callback(os.close, descriptor)
        if not is_abstract:
            address = f"/proc/{os.getpid()}/fd/{descriptor}/{address}"
        self.socket.bind(address.replace("@", "\0"))
        self.socket.setblocking(False)
        self.lines = []
        self.log = directory / "log"
        (directory / "handlers.py").write_text(HANDLERS)
        variables = {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "400000", **more}
        self.process = subprocess.Popen(
            [sys.executable, "-c", program, *arguments],
            cwd=directory,
            env=os.environ | variables,
            stdout=subprocess.DEVNULL,
            stderr=stack.enter_context(self.log.open("wb")),
        )
        stack.callback(self.kill)

    def kill(self):
        for pid in self.children():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()

    def children(self, named=""):
        found = []
        for listing in Path(f"/proc/{self.process.pid}/task").glob("*/children"):
            with suppress(OSError):
                pids = map(int, listing.read_text().split())
                found += [pid for pid in pids if named in Path(f"/proc/{pid}/cmdline").read_text()]
        return found

    def read(self):
        with suppress(BlockingIOError):
            while True:
                self.lines += self.socket.recv(4_096).decode().splitlines()
        return self.lines

    def wait_for(self, line, count=1):
        """Wait for that many more of this line."""
        wanted = self.lines.count(line) + count
        self._until(lambda: self.lines.count(line) >= wanted)

    def wait_for_log(self, text, count=1):
        self._until(lambda: self.log.read_text().count(text) >= count)

    def _until(self, condition):
        def holds():
            assert self.process.poll() is None, self.log.read_text()
            self.read()
            return condition()

        until(holds, seconds=90)

    def stop(self):
        self.read()
        self.process.terminate()
        until(lambda: "STOPPING=1" in self.read())
        assert self.process.wait(60) == 0


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:
        yield lambda *arguments, **options: Service(tmp_path, stack, arguments, **options)


@pytest.fixture
def url(tmp_path):
    with Node("n1", data=tmp_path / "cluster") as node, raftq.Client(node.url) as client:
        client.create_queue("jobs")
        yield node.url


@pytest.fixture
def unused_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.fixture
def tls(tmp_path):
    certificates.create(tmp_path / "certs", ["127.0.0.1", "127.0.133.1"], 30)
    return "--tls-cert", "certs/node.pem", "--tls-key", "certs/node.key"


def assert_reloads(service, certificates_in_use):
    service.wait_for_log("TLS certificate loaded", certificates_in_use)
    service.process.send_signal(signal.SIGHUP)
    service.wait_for("RELOADING=1")
    service.wait_for_log("TLS certificate loaded", 2 * certificates_in_use)
    until(lambda: service.read().count("READY=1") == 2)


def assert_replaces_frozen(service, named):
    frozen = until(lambda: service.children(named))[0]
    os.kill(frozen, signal.SIGSTOP)
    service.wait_for_log("frozen; killing it")
    until(lambda: frozen not in service.children(named))
    service.wait_for("WATCHDOG=1", 3)


@pytest.mark.parametrize("processes", [1, 2])
def test_a_node_without_a_quorum_is_ready_and_reloads(start, tls, unused_port, processes):
    # A port that is reserved on 127.0.0.1 is free on the other loopback addresses.
    members = ",".join(f"n{number}=127.0.133.{number}:{unused_port}" for number in (1, 2, 3))
    options = "--cluster", members, "--tls-ca", "certs/ca.pem"
    service = start(*NODE, *tls, *options, f"--processes={processes}", is_abstract=processes == 2)
    service.wait_for("READY=1")
    service.wait_for("WATCHDOG=1", 3)
    assert service.lines.index("READY=1") < service.lines.index("WATCHDOG=1")
    for child in service.children():
        assert b"NOTIFY_SOCKET" not in Path(f"/proc/{child}/environ").read_bytes()
    assert_reloads(service, certificates_in_use=2)
    service.stop()


def test_a_node_restarts_a_frozen_process(start, unused_port):
    peers = f"--peer-listen=127.0.133.1:{unused_port}"
    service = start(*NODE, peers, "--processes=2", "--replication-factor=1")
    service.wait_for("READY=1")
    service.wait_for_log("node is listening", 2)
    assert_replaces_frozen(service, "n1.2")
    service.wait_for_log("node is listening", 3)
    service.stop()


def test_a_blocked_loop_sends_no_heartbeat_but_gets_time_while_it_works(start, tmp_path):
    extension = "EXTEND_TIMEOUT_USEC=400000"
    service = start(*SINGLE)
    service.wait_for("WATCHDOG=1")
    service.process.send_signal(signal.SIGUSR2)
    until(lambda: service.read()[-5:] == [extension] * 5)
    (tmp_path / "go-on").touch()
    service.wait_for("WATCHDOG=1")
    service.process.send_signal(signal.SIGUSR1)

    def is_silent():
        service.read()
        service.socket.settimeout(1)
        try:
            service.socket.recv(4_096)
        except TimeoutError:
            return True
        finally:
            service.socket.setblocking(False)
        return False

    until(is_silent)


def test_each_noted_kill_doubles_the_watchdog(start, tmp_path):
    (tmp_path / "timeout-kills").write_text("watchdog\ntimeout\n")
    start(*SINGLE, RUNTIME_DIRECTORY=str(tmp_path)).wait_for("WATCHDOG_USEC=1600000")


def test_the_watchdog_of_another_process_is_left_alone(start):
    service = start(*SINGLE, WATCHDOG_PID="1")
    service.wait_for("READY=1")
    service.stop()
    assert "WATCHDOG=1" not in service.lines


def test_an_embedded_node_and_worker_report_nothing(start):
    program = """
import os, raftq
from raftq.embedded import Node
with Node("n1", data="data") as node, raftq.Client(node.url) as client:
    client.create_queue("jobs")
    raftq.Worker(print, "jobs", url=node.url, burst=True).run()
assert os.environ["NOTIFY_SOCKET"]
"""
    service = start(program=program)
    assert service.process.wait(120) == 0
    assert service.read() == []


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ((*SINGLE, "--config", "typo.toml"), 2),
        ((*SINGLE, "--data", "typo.toml/data"), 1),
        ((*NODE, "--data", "typo.toml/data", "--peer-listen=127.0.133.1:17533", "--processes=2"), 1),
        (("gateway", "--tls-cert", "typo.toml", "--tls-key", "typo.toml", "--url", "URL"), 1),
        (("worker", "handlers:block", "-q", "jobs", "--on-start=handlers:fail", "--url", "URL"), 1),
    ],
)
def test_a_failed_start_is_never_ready(start, url, tmp_path, arguments, status):
    (tmp_path / "typo.toml").write_text('lisen = "127.0.0.1:0"')
    arguments = [url if each == "URL" else each for each in arguments]
    service = start(*arguments, RAFTQ_SETTINGS_EXIT_STATUS="2")
    until(lambda: service.read() is not None and service.process.poll() is not None, seconds=120)
    assert service.process.returncode == status
    assert "READY=1" not in service.read()


@pytest.mark.parametrize("workers", [1, 2])
def test_a_gateway_is_ready_and_reloads(start, url, tls, workers):
    service = start("gateway", "--url", url, "--listen=127.0.0.1:0", *tls, f"--workers={workers}")
    service.wait_for("READY=1")
    service.wait_for("WATCHDOG=1", 3)
    assert_reloads(service, certificates_in_use=workers)
    if workers > 1:
        assert_replaces_frozen(service, "spawn_main")
        service.wait_for_log("TLS certificate loaded", 2 * workers + 1)
    service.stop()


@pytest.mark.parametrize(
    ("handler", "options", "body", "sign_of_life"),
    [
        ("block", (), b"sleep", "WATCHDOG=1"),
        ("block_loop", (), b"sleep", "WATCHDOG=1"),
        ("block", (), b"gil", "EXTEND_TIMEOUT_USEC=400000"),
        ("block", ("--processes=1",), b"gil", "WATCHDOG=1"),
    ],
)
def test_a_long_job_is_no_freeze(start, url, tmp_path, handler, options, body, sign_of_life):
    service = start("worker", f"handlers:{handler}", "-q", "jobs", "--url", url, *options)
    service.wait_for("READY=1")
    with raftq.Client(url) as client:
        client.send("jobs", body)
    started = tmp_path / "started"
    assert until(lambda: started.exists() and started.read_text()).endswith("[]")
    service.read()
    service.wait_for(sign_of_life, 5)


def test_a_worker_reports_under_gevent(start, url, tmp_path):
    pytest.importorskip("gevent")
    (tmp_path / "patched.py").write_text("from gevent import monkey\nmonkey.patch_all()\nrun = print")
    service = start("worker", "patched:run", "-q", "jobs", "--url", url)
    service.wait_for("WATCHDOG=1", 3)
    service.stop()


def test_a_worker_is_ready_without_its_cluster_and_restarts_a_frozen_process(start, unused_port):
    url = f"raftq://127.0.0.1:{unused_port}"
    service = start("worker", "handlers:block", "-q", "jobs", "--url", url, "--processes=1")
    service.wait_for("READY=1")
    service.process.send_signal(signal.SIGHUP)
    assert_replaces_frozen(service, "raftq.worker.child")
    service.wait_for_log("is ready", 2)
    service.stop()
