"""An embedded node serves its service's last request, however the service is stopped."""

import os
import signal
import socket
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest
from support.contrib_processes import running
from support.waiting import until

from raftq.embedded import Node, process

pytestmark = pytest.mark.cluster
SOAK = pytest.mark.soak
MODES = {"thread": {}, "process": {"run_in": "process"}, "shared": {"shared": True}}

SERVICE = """
import asyncio, os, pathlib, time
from raftq.embedded import Node

node = Node(data="data", **{mode}).open()
client = node.client()
client.create_queue("q")

def handle(path):
    if path == "/slow":
        pathlib.Path("begun").touch()
        while not os.path.exists("go"):
            time.sleep(0.02)
    client.send("q", path.encode())
    return b"%d %d" % (os.getpid(), node.pid or 0)

def wsgi(environ, start_response):
    body = handle(environ["PATH_INFO"])
    start_response("200 OK", [])
    return [body]

async def asgi(scope, receive, send):
    body = await asyncio.to_thread(handle, scope["path"])
    await send(dict(type="http.response.start", status=200))
    await send(dict(type="http.response.body", body=body))
"""


@contextmanager
def service(directory, mode, server):
    (directory / "service.py").write_text(SERVICE.format(mode=MODES[mode]))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        number = listener.fileno()

        def get(path):
            with closing(HTTPConnection(*listener.getsockname(), timeout=90)) as connection:
                connection.request("GET", path)
                response = connection.getresponse()
                assert response.status == 200
                return tuple(map(int, response.read().split()))

        own = (
            ("--fd", number, "--lifespan", "off", "service:asgi")
            if server.startswith("uvicorn")
            else ("--bind", f"fd://{number}", "--timeout", 90, "service:wsgi")
        )
        options = {"env": {"HOME": str(directory)}, "cwd": directory, "pass_fds": [number]}
        with running(*server.split(), *own, **options) as master:
            yield master, get


def stored(directory):
    with Node(data=directory / "data") as node, node.client() as client:
        return [each.body.decode() for each in client.reader("q", follow=False)]


@pytest.mark.parametrize(
    ("mode", "server", "number"),
    [
        ("process", "gunicorn -k gevent --preload", signal.SIGTERM),
        pytest.param("thread", "gunicorn -k gevent", signal.SIGTERM, marks=SOAK),
        pytest.param("thread", "gunicorn -k gevent --preload", signal.SIGTERM, marks=SOAK),
        pytest.param("shared", "gunicorn -k gevent -w 2", signal.SIGTERM, marks=SOAK),
        pytest.param("shared", "gunicorn --threads 2 --preload", signal.SIGTERM, marks=SOAK),
        pytest.param("process", "uvicorn", signal.SIGINT, marks=SOAK),
        pytest.param("thread", "uvicorn", signal.SIGINT, marks=SOAK),
        pytest.param("shared", "uvicorn --workers 2", signal.SIGTERM, marks=SOAK),
    ],
)
def test_a_request_in_progress_can_send_after_every_process_is_signalled(tmp_path, mode, server, number):
    with ThreadPoolExecutor() as pool, service(tmp_path, mode, server) as (master, get):
        slow = pool.submit(get, "/slow")
        until((tmp_path / "begun").exists)
        _, node = get("/fast")
        os.killpg(master.pid, number)
        if node:
            os.kill(node, number)
        with pytest.raises(subprocess.TimeoutExpired):
            master.wait(0.3)
        (tmp_path / "go").touch()
        assert slow.result()[1] == node
        master.wait(60)


@pytest.mark.parametrize("mode", ["thread", *(pytest.param(each, marks=SOAK) for each in ("process", "shared"))])
def test_a_reload_keeps_the_service_and_its_messages(tmp_path, mode):
    with ThreadPoolExecutor() as pool, service(tmp_path, mode, "gunicorn -k gevent") as (master, get):
        slow = pool.submit(get, "/slow")
        until((tmp_path / "begun").exists)
        master.send_signal(signal.SIGHUP)
        with pytest.raises(subprocess.TimeoutExpired):
            master.wait(1.5)
        (tmp_path / "go").touch()
        old, _ = slow.result()
        until(lambda: get("/fast")[0] != old)
        master.terminate()
        assert master.wait(60) == 0
    if mode == "thread":
        assert {"/slow", "/fast"} == set(stored(tmp_path))


@pytest.mark.parametrize("mode", ["thread", pytest.param("process", marks=SOAK)])
def test_stopping_at_exit_first_flushes_unclosed_clients(tmp_path, mode):
    program = textwrap.dedent(f"""
        import atexit
        from raftq.embedded import Node
        node = Node(data="data", **{MODES[mode]}).open()
        client = node.client()
        atexit.register(node.stop)
        client.create_queue("q")
        client.producer("q", linger=60).__enter__().submit(b"last")
    """)
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True, timeout=90)
    assert stored(tmp_path) == ["last"]


def test_a_terminated_node_process_exits_and_is_replaced_while_the_service_runs(tmp_path):
    with Node(data=tmp_path, run_in="process") as node, node.client(timeout=90) as client:
        client.create_queue("q")
        first = node.pid

        def is_replaced():
            if node.pid == first:
                with suppress(ProcessLookupError):
                    os.kill(first, signal.SIGTERM)  # The second signal does not wait.
            return node.pid not in (None, first)

        until(is_replaced)
        client.send("q", b"")


def test_stop_does_not_wait_forever_for_a_stuck_node_process(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "_EXIT_SECONDS", 0.1)
    with Node(data=tmp_path, run_in="process") as node:
        os.kill(pid := node.pid, signal.SIGSTOP)
    assert not node.is_running
    until(lambda: not is_alive(pid))


def is_alive(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
