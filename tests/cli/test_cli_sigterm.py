"""SIGTERM ends every long-running command and its children, even while the cluster is silent."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from raftq.embedded import Node

pytestmark = pytest.mark.cluster
GRACE_SECONDS = 60
"""Generous for a starved machine, and far below the commands' `--timeout`."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(data=tmp_path_factory.mktemp("node"), run_in="process") as node:
        with node.client() as client:
            client.create_queue("q", retain="log")
            client.send("q", b"1")
            client.subscribe("q", "other")
        yield node


@contextmanager
def paused(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


@contextmanager
def started(*arguments):
    command = [sys.executable, "-u", *map(str, arguments)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **pipes, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def terminate(process):
    """Its children inherit its output, so the pipe ends when all of them have exited."""
    assert process.poll() is None
    process.terminate()
    process.communicate(timeout=GRACE_SECONDS)
    return process.returncode


def command(line, *more):
    return started("-m", "raftq", *line.split(), *more)


@pytest.mark.campaign("line")
@pytest.mark.parametrize(
    "line",
    [
        "mirror q --target-queue copy --from {url} --to {url} --json",
        "tail q --start earliest --url {url}",
        "receive q --max 2 --wait 600 --subscription other --url {url}",
    ],
)
def test_a_client_command_ends(node, line):
    with command(line.format(url=node.url), "--timeout", 600) as process:
        process.stdout.readline()
        with paused(node.pid):
            time.sleep(0.6)  # Lets it start a request. It must end whether it has or not.
            assert terminate(process) in (0, -signal.SIGTERM)


@pytest.mark.soak
@pytest.mark.parametrize("workers", [1, 2])
def test_the_gateway_ends_with_a_request_in_progress(node, workers):
    line = f"gateway --listen 127.0.0.1:0 --json --timeout 600 --url {node.url} --workers {workers}"
    with command(line) as process, ExitStack() as stack:
        address = urlsplit(json.loads(process.stdout.readline())["endpoint"])
        connection = HTTPConnection(address.hostname, address.port, timeout=90)
        stack.callback(connection.close)
        headers = {"X-Amz-Target": "AmazonSQS.ListQueues", "Content-Type": "application/x-amz-json-1.0"}
        connection.request("POST", "/", "{}", headers)
        connection.getresponse().read()
        with paused(node.pid):
            connection.request("POST", "/", "{}", headers)
            time.sleep(0.5)
            assert terminate(process) == 0


@pytest.mark.soak
def test_dev_ends_with_a_stopped_node(tmp_path):
    with (
        command("dev --port 0 --nodes 2 --gateway --json --data", tmp_path) as process,
        paused(json.loads(process.stdout.readline())["nodes"][0]["process"]),
    ):
        assert terminate(process) == 0


@pytest.mark.soak
def test_the_simulator_leaves_no_workers():
    with command("simulate --for 600 --jobs 2") as process:
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        while process.poll() is None and len(children.read_text().split()) < 2:
            time.sleep(0.1)
        terminate(process)


def test_a_node_ends_while_its_disk_hangs(tmp_path):
    program = """if True:
        import threading, raftq.cli, raftq.cli.servers.node, raftq.base.env.disk
        raftq.cli.servers.node.SHUTDOWN_SECONDS = 0.2
        raftq.base.env.disk.RealDisk.unlock = lambda _: threading.Event().wait()
        raftq.cli.main()
    """
    ports = " ".join(f"--{each}listen 127.0.0.1:0" for each in ("", "peer-", "admin-"))
    options = f"node --name a {ports} --json --data {tmp_path}"
    with started("-c", program, *options.split()) as process:
        process.stdout.readline()
        assert terminate(process) == 1
