"""A worker's admin port."""

import http.client
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support import waiting

import raftq
from raftq.worker import health

until = partial(waiting.until, seconds=40)


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr(health, "_CHECK_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(health, "_CHECK_SECONDS", 1.0)


def get(worker, path):
    with closing(http.client.HTTPConnection(worker.admin_address, timeout=30)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def probes(worker):
    return get(worker, "/health/live")[0], get(worker, "/health/ready")[0]


def metric(worker, name, **labels):
    families = text_string_to_metric_families(get(worker, "/metrics")[1])
    samples = [each for family in families for each in family.samples]
    [value] = [s.value for s in samples if (s.name, s.labels) == (f"raftq_worker_{name}", labels)]
    return value


@contextmanager
def serving(url, handler, **options):
    worker = raftq.Worker(handler, "jobs", url=url, admin_listen="127.0.0.1:0", **options)
    with ThreadPoolExecutor() as pool:
        done = pool.submit(worker.run)
        try:
            until(lambda: worker.admin_address or done.done())
            yield worker
        finally:
            worker.stop(force=True)
            done.result()
    assert worker.admin_address is None


def test_jobs_are_counted_and_an_outage_fails_only_readiness(cluster, client):
    client.create_queue("jobs", delivery_limit=1)
    client.send_many("jobs", [b"1", b"2", b"no number"])
    with serving(cluster.url, lambda message: int(message.body)) as worker:
        until(lambda: metric(worker, "job_seconds_count", queue="jobs") == 3)
        counts = [metric(worker, "jobs_total", queue="jobs", outcome=o) for o in health.OUTCOMES]
        assert counts == [2, 1, 0]
        until(lambda: probes(worker) == (200, 200))
        cluster.bridge.run(cluster.stop_node("n1"))
        until(lambda: probes(worker) == (200, 503))
        assert metric(worker, "connected") == 0
        cluster.bridge.run(cluster.start_node("n1"))
        until(lambda: probes(worker) == (200, 200))


@pytest.mark.parametrize("federation", [False, True])
def test_it_is_live_before_it_has_reached_the_cluster(federation):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"raftq://127.0.0.1:{unused.getsockname()[1]}"
        with serving(url, lambda _: None, federation=federation) as worker:
            assert probes(worker) == (200, 503)


def test_it_is_not_live_while_every_slot_is_stuck(cluster, client):
    client.create_queue("jobs", delivery_limit=1)
    release = threading.Event()
    options = {"concurrency": 2, "max_handling_time": 1}
    with serving(cluster.url, lambda _: release.wait(60), **options) as worker:
        for stuck, status in [(1, 200), (2, 503)]:
            client.send("jobs", b"")
            until(lambda n=stuck: metric(worker, "jobs_stuck", queue="jobs") == n)
            until(lambda n=status: probes(worker) == (n, n))
        release.set()
        until(lambda: probes(worker) == (200, 200))


def test_it_is_not_live_while_its_own_thread_is_blocked(cluster, client, monkeypatch):
    monkeypatch.setattr(health, "_BLOCKED_SECONDS", 0.5)
    client.create_queue("jobs")
    release = threading.Event()
    with serving(cluster.url, lambda _: None) as worker:
        until(lambda: probes(worker) == (200, 200))
        worker._running[0].call_soon_threadsafe(release.wait, 60)
        until(lambda: "is blocked" in get(worker, "/health/live")[1])
        release.set()


def test_a_stopping_worker_is_live_but_not_ready(cluster, client):
    client.create_queue("jobs")
    client.send("jobs", b"")
    release = threading.Event()
    with serving(cluster.url, lambda _: release.wait(60)) as worker:
        until(lambda: metric(worker, "jobs_running", queue="jobs") == 1)
        worker.stop()
        assert probes(worker) == (200, 503)
        release.set()


def test_an_address_that_cannot_be_used_is_refused(cluster):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for address in (7600, "nowhere", f"127.0.0.1:{taken.getsockname()[1]}"):
            with pytest.raises(raftq.InvalidArgument, match=str(address)):
                raftq.Worker(lambda _: None, "jobs", url=cluster.url, admin_listen=address).run()
