"""Celery's calls and workers while the cluster is down or does not respond."""

import asyncio
import math
import shutil
import signal
import time

import pytest
from celery import Celery
from celery.app.defaults import DEFAULTS
from celery_brokers import Broker
from celery_pools import CONCURRENT, PROCESSES, on_pools
from celery_site import Site
from kombu.exceptions import OperationalError
from support.waiting import until

import raftq
from raftq.contrib.kombu import celery_hooks
from raftq.embedded.launcher.processes import Processes

soak = pytest.mark.soak
OUTAGES = ["kill", pytest.param("pause", marks=soak)]


@pytest.fixture
def cluster(tmp_path):
    cluster = Processes(1, data=tmp_path / "data")
    try:
        asyncio.run(cluster.start())
        yield cluster
    finally:
        cluster.kill_all()


@pytest.fixture
def site(cluster, tmp_path, pool):
    with Site(Broker(cluster.url, "t."), tmp_path, pool) as site:
        yield site
        if not cluster.is_running("n1"):  # Connections close faster.
            cluster.start_node("n1")
        cluster.resume("n1")


@pytest.mark.parametrize(
    ("settings", "options", "seconds"),
    [
        ({}, {}, 19),
        ({}, {"timeout": 1, "confirm_timeout": 2}, 1),
        ({}, {"retry": False}, 4),
        ({"task_publish_retry": False, "broker_connection_timeout": 2}, {}, 2),
        ({"broker_transport_options": {"timeout": "1m"}}, {}, 60),
        ({"broker_transport_options": {"timeout": 2}}, {"retry_policy": {"max_retries": 1}}, 5),
        ({}, {"retry_policy": {"max_retries": None}}, math.inf),
    ],
)
def test_how_long_a_publish_may_take(settings, options, seconds):
    with Celery(set_as_current=False) as app:
        app.conf.update(settings)
        policy = DEFAULTS["task_publish_retry_policy"]
        assert celery_hooks.publish_seconds(app.conf, options, policy) == seconds


@pytest.mark.cluster
@pytest.mark.parametrize("outage", OUTAGES)
def test_calls_end_in_time_and_work_again_afterwards(site, cluster, outage, monkeypatch):
    app = site.configure(result_backend="rpc://")
    result = site.send("record", "before")
    app.control.revoke("nothing", timeout=60)
    getattr(cluster, outage)("n1")
    calls = [
        lambda: site.send("record", "failed", timeout=0.3),
        lambda: site.send("record", "failed", timeout=0.3, ignore_result=True),
        lambda: app.control.inspect(timeout=0.3).active(),
        lambda: app.control.revoke("nothing", timeout=0.3),
        lambda: result.get(timeout=0.3),
    ]
    with monkeypatch.context() as patch:
        patch.setattr(celery_hooks, "MIN_REQUEST_SECONDS", 0)
        for call in calls:
            begun = time.monotonic()
            with pytest.raises(OperationalError):
                call()
            assert time.monotonic() - begun < 15
        begun = time.monotonic()
        with pytest.raises((OperationalError, RuntimeError)):  # The latter, if Celery has tried to reconnect.
            app.ResultSet([result]).get(timeout=0.3)
        assert time.monotonic() - begun < 15
    cluster.resume("n1") if outage == "pause" else cluster.start_node("n1")
    asyncio.run(cluster.ready())
    site.send("record", "after")
    assert app.control.purge() == 2


@pytest.mark.cluster
@pytest.mark.parametrize("settings", [{}, {"result_backend": "rpc://"}])
def test_the_first_task_after_the_cluster_was_replaced_is_stored(site, cluster, tmp_path, settings):
    app = site.configure(**settings)
    site.send("record", "before")
    cluster.kill("n1")
    shutil.rmtree(tmp_path / "data" / "n1")
    cluster.start_node("n1")
    until(lambda: is_empty(cluster))
    site.send("record", "after")
    assert app.control.purge() == 1


def is_empty(cluster):
    with raftq.Client(cluster.url) as client:
        return client.list_queues() == []


@pytest.mark.cluster
def test_a_publish_that_timed_out_is_not_sent_after_the_outage(site, cluster):
    app = site.configure()
    site.send("record", "before")
    cluster.kill("n1")
    with pytest.raises(OperationalError):
        site.send("record", "failed", timeout=0.3)
    cluster.start_node("n1")
    asyncio.run(cluster.ready())
    site.send("record", "after")
    assert app.control.purge() == 2


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("pool", "outage", "number"),
    [
        ("prefork", "kill", signal.SIGTERM),
        pytest.param("prefork", "pause", signal.SIGTERM, marks=soak),
        pytest.param("prefork", "kill", signal.SIGQUIT, marks=soak),
        pytest.param("prefork", "pause", signal.SIGQUIT, marks=soak),
        pytest.param("spawn", "kill", signal.SIGTERM, marks=soak),
        pytest.param("spawn", "pause", signal.SIGTERM, marks=soak),
        pytest.param("threads", "kill", signal.SIGTERM, marks=soak),
        pytest.param("solo", "pause", signal.SIGTERM, marks=soak),
        pytest.param("gevent", "kill", signal.SIGTERM, marks=soak),
        pytest.param("gevent", "pause", signal.SIGQUIT, marks=soak),
    ],
)
def test_a_worker_stops_although_it_cannot_send_a_result(site, cluster, outage, number):
    # A pool process that has not learned of the shutdown would wait out these timeouts.
    site.configure(options={"timeout": 120}, broker_connection_timeout=120, result_backend="rpc://")
    worker = site.worker("-E", "-c", 2)
    site.send("record", 1, "go")
    until(site.events)
    getattr(cluster, outage)("n1")
    site.release()
    until(lambda: site.events("done"))
    worker.send_signal(number)
    worker.wait(60)


@pytest.mark.cluster
@on_pools(["gevent"])
def test_a_cold_shutdown_that_interrupts_a_greenlet_stops_the_worker(site, cluster):
    """Celery's signal handler then runs in a task that it cancels."""
    site.configure(result_backend="rpc://")
    worker = site.worker()
    site.send("quit_worker", "go")
    until(site.events)
    cluster.pause("n1")
    site.release()
    worker.wait(40)


def end_tasks_in_an_outage(site, cluster, worker, running):
    """A retry and the rest of a chain must run afterwards, and a plain task must not run again."""
    record = site.app.tasks["record"]
    site.send("retry_after", "go", timeout=60)
    site.send("record", "plain", "go", timeout=60)
    (record.si("first", "go") | record.si("second")).apply_async(timeout=60)
    until(lambda: len(site.events("start")) == running)
    until(lambda: not cluster_has_ready_tasks(cluster))
    cluster.kill("n1")
    site.release()
    until(lambda: worker.log().count("could not publish") >= min(running, 2))
    cluster.start_node("n1")
    until(lambda: {"done-try-1", "done-second"} <= set(site.events()))
    assert site.events("start-plain") == ["start-plain"]


def cluster_has_ready_tasks(cluster):
    with raftq.Client(cluster.url) as client:
        return client.describe_queue("t.t.jobs").ready > 0


@pytest.mark.cluster
@on_pools(default=PROCESSES)
def test_an_outage_loses_no_retry_and_no_rest_of_a_chain(site, cluster, pool):
    site.configure(task_publish_retry=False, broker_connection_timeout=2)
    worker = site.worker("-c", 3)
    end_tasks_in_an_outage(site, cluster, worker, 1 if pool == "solo" else 3)
    assert ("SpawnPoolWorker" in worker.log()) == (pool == "spawn")


@pytest.mark.cluster
@on_pools(PROCESSES)
@pytest.mark.parametrize("options", ["-c 3 --max-tasks-per-child 1", "--autoscale 3,0"])
def test_nor_does_it_in_processes_that_start_later(site, cluster, options):
    site.configure(task_publish_retry=False, broker_connection_timeout=2)
    worker = site.worker(*options.split())
    for number in range(3):
        site.send("record", number, "first")
    until(lambda: len(site.events()) == 3)
    (site.directory / "first").touch()
    until(lambda: len(site.events()) == 6)
    (site.directory / "events").write_text("")
    end_tasks_in_an_outage(site, cluster, worker, 3)


@on_pools(CONCURRENT)
@pytest.mark.cluster
def test_tasks_run_once_through_an_outage_longer_than_the_visibility_timeout(site, cluster):
    app = site.configure(options={"visibility_timeout": 3, "timeout": 2}, result_backend="rpc://")
    worker = site.worker("-E", "-c", 3)
    site.send("record", 1, "go", ignore_result=True)
    lasting = site.send("record", 2, "later")
    until(lambda: len(site.events()) == 2)
    cluster.kill("n1")
    site.release()
    time.sleep(8)
    cluster.start_node("n1")
    asyncio.run(cluster.ready())
    time.sleep(4)
    (site.directory / "later").touch()
    assert lasting.get(timeout=60) == 2
    assert app.control.ping(timeout=60, limit=1)
    worker.terminate()
    assert worker.wait(60) == 0
    assert len(site.events("start")) == 2
