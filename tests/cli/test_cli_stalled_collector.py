"""Real services whose standard output and standard error are a full pipe that nobody reads."""

import asyncio
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from support.waiting import until

import raftq
from raftq.embedded import Node
from raftq.gateway.usage_log import UsageLog

pytestmark = pytest.mark.cluster

HANDLER = """
def flood(message):
    for _ in range(2000):
        print("x" * 999)
"""


def fill(writer):
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, b"\n" * 4096)
    os.set_blocking(writer, True)


@contextlib.contextmanager
def stalled(*arguments, cwd=None):
    """Run a command, and check that SIGTERM ends it normally after the block."""
    reader, writer = os.pipe()
    fill(writer)
    command = [sys.executable, "-m", "raftq", *map(str, arguments)]
    with subprocess.Popen(command, stdout=writer, stderr=writer, cwd=cwd) as process:
        try:
            yield
            process.terminate()
            assert process.wait(30) == 0
        finally:
            process.kill()
            os.close(reader)
            os.close(writer)


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def dropped_lines(address):
    """The metric, or None while the port is closed."""
    try:
        with build_opener(ProxyHandler({})).open(f"http://{address}/metrics", timeout=30) as page:
            text = page.read().decode()
    except OSError:
        return None
    return float(re.search(r"^raftq_log_lines_dropped_total (\S+)", text, re.MULTILINE)[1])


@pytest.fixture
def node(tmp_path):
    with Node("n1", data=tmp_path / "data") as node:
        yield node


def test_a_node_starts_serves_and_stops(tmp_path):
    listen = free_address()
    admin = free_address()
    options = ["--name", "n1", "--data", tmp_path, "--listen", listen, "--admin-listen", admin]
    with stalled("node", *options, "--peer-listen", free_address(), "--json"):
        until(lambda: dropped_lines(admin) == 0)
        with raftq.Client(f"raftq://{listen}") as client:
            client.create_queue("jobs")
            client.send("jobs", b"one")
            assert len(client.receive("jobs", wait=30)) == 1


@pytest.mark.parametrize("options", [[], ["--processes", 1]])
def test_a_worker_finishes_its_jobs_and_counts_what_handlers_lose(node, tmp_path, options):
    (tmp_path / "noisy.py").write_text(HANDLER)
    admin = free_address()
    command = ["worker", "noisy:flood", "--queue", "jobs", "--url", node.url, *options]
    with node.client() as client:
        client.create_queue("jobs")
        client.send_many("jobs", [b"one", b"two"])
        with stalled(*command, "--admin-listen", admin, cwd=tmp_path):
            until(lambda: client.describe_queue("jobs").settled == 2)
            until(lambda: (dropped_lines(admin) or 0) > 2900)


def test_a_gateway_starts_serves_and_stops(node):
    listen = free_address()
    with stalled("gateway", "--url", node.url, "--listen", listen):
        until(lambda: dropped_lines(listen) == 0)


@pytest.fixture
def usage_pipe(tmp_path):
    os.mkfifo(tmp_path / "usage")
    with (tmp_path / "usage").open("r+b", buffering=0) as pipe:
        yield pipe


def record_usage(usage, queue):
    usage.record(("user", queue, "SendMessage", "OK"), 1, 10, 10)


def test_usage_records_wait_for_a_full_pipe(usage_pipe, monkeypatch):
    monkeypatch.setattr("raftq.gateway.usage_log.FLUSH_SECONDS", 0.01)
    monkeypatch.setattr("raftq.gateway.usage_log._PIPE_WAIT_SECONDS", 0)

    async def scenario():
        usage = UsageLog(Path(usage_pipe.name))
        for _ in range(2):
            record_usage(usage, "jobs")
            await asyncio.sleep(0.05)
        usage_pipe.read(2**24)
        # No further request is needed.
        assert json.loads(await asyncio.to_thread(usage_pipe.read, 4096))["requests"] == 2
        await usage.close()

    fill(usage_pipe.fileno())
    asyncio.run(scenario())


def test_an_exit_writes_more_usage_records_than_a_healthy_pipe_holds(usage_pipe):
    received = bytearray()

    async def scenario():
        usage = UsageLog(Path(usage_pipe.name))
        for number in range(1000):
            record_usage(usage, f"jobs-{number}")
        loop = asyncio.get_running_loop()
        loop.add_reader(usage_pipe, lambda: received.extend(usage_pipe.read(2**24)))
        await usage.close()

    asyncio.run(scenario())
    os.set_blocking(usage_pipe.fileno(), False)
    received += usage_pipe.read(2**24) or b""
    assert len(received.splitlines()) == 1000
