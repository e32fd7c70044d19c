"""The FastAPI service with a status page, under uvicorn, while a worker and a node are killed."""

import asyncio
import socket
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from support.contrib_processes import kill, running
from support.waiting import until

import raftq
from raftq.launcher.processes import Processes

pytestmark = pytest.mark.cluster
EXAMPLES = Path(__file__).parents[2] / "examples"


class Site:
    def __init__(self, listener):
        self._address = listener.getsockname()

    def request(self, method, path):
        with closing(HTTPConnection(*self._address, timeout=120)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, response.getheader("Location") or response.read().decode()

    def post(self, path):
        """Like a user, it tries again while the service is unavailable."""
        _, location = until(lambda: self.request("POST", path), holds=lambda got: got[0] == 303)
        return location

    def wait_for(self, path, text):
        until(lambda: self.request("GET", path)[1], holds=lambda page: text in page, every=0.1)


def test_exports_finish_although_a_worker_and_a_node_are_killed(tmp_path):
    nodes = Processes(3, data=tmp_path)
    with ExitStack() as stack:
        stack.callback(nodes.kill_all)
        asyncio.run(nodes.start())
        env = {"RAFTQ_URL": nodes.url, "SHOP_DATABASE": str(tmp_path / "shop.db")}
        client = stack.enter_context(raftq.Client(nodes.url))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        server = "uvicorn", "--app-dir", EXAMPLES, "fastapi_jobs:app", "--fd", listener.fileno()
        stack.enter_context(running(*server, env=env, pass_fds=[listener.fileno()]))
        site = Site(listener)

        def start_worker():
            app = f"{EXAMPLES / 'fastapi_jobs.py'}:jobs"
            return stack.enter_context(running("raftq", "worker", "--app", app, "-c", 4, env=env))

        cancelled = site.post("/exports?rows=1")
        site.wait_for(cancelled, "Waiting")
        site.post(f"{cancelled}/cancel")
        site.wait_for(cancelled, "Failed: cancelled")
        finished, refused = site.post("/exports?rows=2"), site.post("/exports?rows=0")
        worker = start_worker()
        site.wait_for(finished, "Done: 2 rows")
        site.wait_for(refused, "Failed: ValueError: an export needs at least one row")

        interrupted = site.post("/exports?rows=2000")
        until(lambda: client.describe_queue("shop.default").ready == 0, every=0.01)
        kill(worker)
        leader = until(lambda: client.describe_queue("shop.raftq-results").partitions[0].leader)
        nodes.kill(leader)
        later = site.post("/exports?rows=3")
        start_worker()
        for path, rows in (interrupted, 2000), (later, 3), (finished, 2):
            site.wait_for(path, f"Done: {rows} rows")
        assert site.request("GET", f"{finished}0")[0] == site.request("GET", "/jobs/x")[0] == 404
