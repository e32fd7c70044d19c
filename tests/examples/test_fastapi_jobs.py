"""The FastAPI shop under uvicorn, while its bank fails, or a worker and a node are killed."""

import asyncio
import json
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from support.browser import chromium_page
from support.contrib_processes import kill, running
from support.waiting import until

import raftq
from raftq.embedded.launcher.processes import Processes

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


def start_site(stack, env):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    server = "uvicorn", "--app-dir", EXAMPLES, "fastapi_jobs:app", "--fd", listener.fileno()
    stack.enter_context(running(*server, env=env, pass_fds=[listener.fileno()]))
    return Site(listener)


@pytest.mark.soak
def test_exports_finish_although_a_worker_and_a_node_are_killed(tmp_path):
    nodes = Processes(3, data=tmp_path)
    with ExitStack() as stack:
        stack.callback(nodes.kill_all)
        asyncio.run(nodes.start())
        env = {"RAFTQ_URL": nodes.url, "SHOP_DATABASE": str(tmp_path / "shop.db")}
        client = stack.enter_context(raftq.Client(nodes.url))
        site = start_site(stack, env)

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

        long = site.post("/exports?rows=100000")
        site.wait_for(long, "of 100,000 rows")
        site.post(f"{long}/cancel")
        site.wait_for(long, "Failed: cancelled")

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


def test_a_bad_day(tmp_path, raftq_cluster):
    """One job dies, is retried by hand too early, and succeeds by itself once the bank is back."""
    env = {"RAFTQ_URL": raftq_cluster.url, "SHOP_DATABASE": str(tmp_path / "shop.db")}
    log = tmp_path / "log"

    def command(*arguments):
        line = [sys.executable, "-m", "raftq", *arguments, "--url", raftq_cluster.url]
        return subprocess.check_output(line, text=True, timeout=120)

    def wait_for_log(text):
        until(log.read_text, holds=lambda lines: text in lines)

    with ExitStack() as stack:
        page = stack.enter_context(chromium_page())
        site = start_site(stack, env)
        output = stack.enter_context(log.open("ab"))
        worker = "raftq", "worker", "--app", EXAMPLES / "fastapi_jobs.py"
        stack.enter_context(running(*worker, env=env, stderr=output))
        listen = "raftq", "gateway", "--listen", "127.0.0.1:0"
        gateway = stack.enter_context(running(*listen, env=env, stdout=subprocess.PIPE, text=True))
        endpoint = stack.enter_context(gateway.stdout).readline().strip()

        site.post("/bank/locked")
        status_page = site.post("/orders")
        job_id = status_page.removeprefix("/jobs/")
        label = f"fastapi_jobs.charge (job {job_id}, attempt 1 of 70)"
        wait_for_log(f"{label} is dead, because it was rejected: PermissionError")
        wait_for_log("Thank you for your order")  # Other tasks of the queue work.
        site.wait_for("/", ": unpaid")
        site.wait_for(status_page, "Failed: PermissionError")
        assert job_id in command("job", "list", "shop.default", "--state", "dead")
        dead = json.loads(command("job", "show", job_id, "--json"))
        assert (dead["task"], dead["args"][1]) == ("fastapi_jobs.charge", "19.90")
        assert "in debit" in dead["traceback"]

        page.goto(f"{endpoint}/ui")
        page.click("nav >> text=Jobs")
        assert "the bank has locked" in page.inner_text("tbody:has-text('fastapi_jobs.charge')")
        page.fill("[name=id]", job_id)
        page.click("button:text-is('Find')")
        assert dead["args"][0] in page.inner_text("#arguments")
        site.post("/bank/down")
        with page.expect_navigation():
            page.click("button:text-is('Retry')")
        wait_for_log(f"{label} failed; next attempt in")
        until(lambda: page.reload() and "retrying" in page.inner_text("#state"))
        assert "ConnectionError: the bank does not answer" in page.inner_text("main")

        site.post("/bank/up")
        site.wait_for(status_page, "Done: 19.90")
        site.wait_for("/", ": paid")
        wait_for_log("Your receipt for 19.90")
        assert "state: succeeded" in command("job", "show", job_id)
        page.reload()
        assert "succeeded" in page.inner_text("#state")
