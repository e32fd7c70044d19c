"""The web examples under real servers."""

import asyncio
import fcntl
import json
import os
import signal
import socket
import sys
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from support.contrib_processes import kill, running

from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.embedded.address import free_addresses

pytestmark = pytest.mark.cluster
EXAMPLES = Path(__file__).parents[2] / "examples"


def post(listener, path, body=""):
    with closing(HTTPConnection(*listener.getsockname(), timeout=120)) as connection:
        connection.request("POST", path, body)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return json.load(response)


def wait_for_exit_of_nodes(directory, count):
    locks = list(directory.glob("data/*/lock"))
    assert len(locks) == count
    for path in locks:
        with path.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)


@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
def test_three_fastapi_services_survive_a_kill(tmp_path):
    client, peer = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 2))
    hosts = {"a": "127.0.0.1", "b": "127.0.0.2", "c": "127.0.0.3"}
    seeds = ",".join(f"{name}={host}:{peer.port}" for name, host in hosts.items())
    with ExitStack() as stack:

        def start(name, workers):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            service = running(
                *("uvicorn", "--app-dir", EXAMPLES, "fastapi_service:app"),
                *("--fd", listener.fileno(), "--workers", workers),
                env={"NODE": name, "SEEDS": seeds, "LISTEN": f"{hosts[name]}:{client.port}"},
                cwd=tmp_path,
                pass_fds=[listener.fileno()],
            )
            return listener, stack.enter_context(service)

        (a, victim), (b, _), (c, _) = start("a", 1), start("b", 1), start("c", 2)
        for number, service in enumerate((b, c, a)):
            assert post(service, "/orders", str(number)) == {"offset": number}
        os.kill(int((tmp_path / "data/a/lock").read_text()), signal.SIGKILL)
        kill(victim)
        post(b, "/orders", "3")
        assert [post(c, "/orders/next")["order"] for _ in range(4)] == list("0123")
    wait_for_exit_of_nodes(tmp_path, 3)


def test_flask_keeps_its_queue_across_recycled_workers_and_restarts(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def gunicorn(*options):
            return running(
                *("gunicorn", "--pythonpath", EXAMPLES, "--workers", 2, *options),
                *("--bind", f"fd://{listener.fileno()}", "flask_app:app"),
                env={"HOME": str(tmp_path)},
                cwd=tmp_path,
                pass_fds=[listener.fileno()],
            )

        with gunicorn("--preload", "--max-requests", 1):
            assert [post(listener, "/orders", each)["offset"] for each in "abcd"] == [0, 1, 2, 3]
        with gunicorn():
            assert [post(listener, "/orders/next")["order"] for _ in range(4)] == list("abcd")
    wait_for_exit_of_nodes(tmp_path, 1)
