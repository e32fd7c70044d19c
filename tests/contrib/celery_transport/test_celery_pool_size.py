"""A worker takes from a limited queue as many tasks as its pool can run, and no more."""

import sys
import time
from types import SimpleNamespace

import celery
import pytest
from celery_brokers import Broker, new_prefix
from celery_pools import PROCESSES, on_pools
from celery_site import Site
from support.waiting import until

import raftq
from raftq.contrib.kombu.celery_worker import CeleryWorker

TASKS = 6


@pytest.fixture
def site(raftq_url, tmp_path, pool):
    with Site(Broker(raftq_url, new_prefix()), tmp_path, pool) as site:
        site.configure({"x-delivery-rate": 1000})
        yield site


def fill(site, gate):
    """Send tasks that wait for the file `until`. The first runs alone for a moment."""
    for number in range(TASKS):
        site.send("record", f"{gate}-{number}", gate)
        until(lambda: site.events(f"start-{gate}"))


def assert_running(site, gate, count):
    until(lambda: len(site.events(f"start-{gate}")) >= count, seconds=30)
    time.sleep(0.5)  # The worker must not take more.
    with raftq.Client(site.broker.url) as client:
        ready = client.describe_queue(f"{site.broker.prefix * 2}jobs").ready
    assert (len(site.events(f"start-{gate}")), ready) == (count, TASKS - count)


@on_pools(default=["gevent"])
def test_the_pool_is_filled(site, pool):
    site.worker("-c", 3)
    fill(site, "go")
    assert_running(site, "go", 1 if pool == "solo" else 3)
    site.release()
    until(lambda: len(site.events("done")) == TASKS)


@on_pools([*PROCESSES, "gevent"])
def test_a_pool_that_is_resized(site):
    control = site.app.control
    site.worker("-c", 2)
    fill(site, "go")
    assert_running(site, "go", 2)
    assert control.pool_grow(2, reply=True, limit=1, timeout=60)
    assert_running(site, "go", 4)
    site.release()
    until(lambda: len(site.events("done")) == TASKS)
    until(lambda: not any(control.inspect(limit=1, timeout=60).active().values()))
    assert control.pool_shrink(3, reply=True, limit=1, timeout=60)
    fill(site, "later")
    assert_running(site, "later", 1)


@on_pools([*PROCESSES, "gevent", "solo"])
def test_an_autoscaled_pool_grows_to_its_maximum(site, pool):
    if pool == "gevent" and celery.VERSION < (5, 7):
        pytest.skip("this Celery's gevent pool does not use what it grows, with RabbitMQ either")
    site.worker("--autoscale", "3,1")
    fill(site, "go")
    assert_running(site, "go", 1 if pool == "solo" else 3)


@pytest.fixture
def worker_with(monkeypatch):
    def worker_with(pool, reserved=(), active=()):
        state = SimpleNamespace(reserved_requests=reserved, active_requests=active)
        monkeypatch.setitem(sys.modules, "celery.worker.state", state)
        return CeleryWorker(SimpleNamespace(app=celery.Celery(set_as_current=False), pool=pool))

    return worker_with


def test_idle_greenlets_count_although_celery_5_6_reports_only_the_busy_ones(worker_with):
    pool = SimpleNamespace(is_green=True, num_processes=1, _pool=SimpleNamespace(size=20))
    assert worker_with(pool).size() == 20


def test_running_tasks_keep_their_slots_although_celery_5_5_forgets_them_on_reconnecting(worker_with):
    assert worker_with(None, reserved=[], active=["a", "b"]).counts() == (2, 2)
