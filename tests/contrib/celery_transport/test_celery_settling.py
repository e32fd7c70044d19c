"""When a worker acknowledges and requeues its tasks."""

import socket
from contextlib import ExitStack

import pytest
from celery import Celery
from celery_pools import CONCURRENT, POOLS, PYTHONPATH, on_pools
from kombu import pools
from support.contrib_processes import running
from support.waiting import until

from raftq.contrib.kombu.consuming import IMMEDIATE_REQUEUES
from raftq.embedded import Node

pytestmark = pytest.mark.cluster


@pytest.fixture
def node(tmp_path):
    with Node(data=tmp_path / "data") as node:
        yield node


@pytest.fixture
def send(node):
    with Celery(broker=node.url, set_as_current=False) as app:
        yield lambda task, *arguments: app.send_task(task, arguments)
        pools.reset()


@pytest.fixture
def start_worker(node, tmp_path, pool):
    def start_worker(concurrency=1):
        command = ("celery", "-A", "celery_settling", "worker", "-c", concurrency, "--without-mingle", *POOLS[pool])
        env = {"TEST_BROKER": node.url, "PYTHONPATH": PYTHONPATH}
        process = stack.enter_context(running(*command, env=env, cwd=tmp_path))
        (tmp_path / "worker").write_text(str(process.pid))
        return process

    with ExitStack() as stack:
        yield start_worker


@pytest.fixture
def events(tmp_path):
    (tmp_path / "events").touch()
    return lambda: (tmp_path / "events").read_text().split()


def counts(node):
    with node.client() as client:
        return client.describe_queue("celery").counts


@on_pools(default=["prefork", "solo"])
def test_a_task_with_early_acks_that_kills_its_worker_starts_at_most_twice(node, send, start_worker, events):
    send("kill_worker", "worker")
    send("note", "innocent")
    for _ in range(3):
        worker = start_worker()
        until(lambda: worker.poll() is not None or not counts(node).depth)  # noqa: B023
    until(lambda: "innocent" in events())
    assert 1 <= events().count("kill_worker") <= 2
    until(lambda: not counts(node).depth)


@on_pools(CONCURRENT, default=["prefork"])
def test_a_limit_in_flight_holds_for_tasks_with_early_acks(node, send, start_worker, events):
    for fails in (False, True, False):
        send("linger", fails)
    with node.client() as client:
        client.update_queue("celery", max_in_flight=1)
    start_worker(concurrency=3)
    until(lambda: events().count("end") == 3 and not counts(node).depth)
    assert events() == ["start", "end"] * 3


def test_the_outage_of_another_broker_requeues_no_task(node, send, start_worker, events):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        for scheme in ("amqp", "raftq"):
            for is_caught in (True, False):
                send("notify", f"{scheme}://127.0.0.1:{closed.getsockname()[1]}", is_caught)
        start_worker()
        until(lambda: counts(node).settled == 4 or len(events()) > 4)
    assert len(events()) == len(set(events())) == 4


def test_a_task_that_always_requeues_itself_gets_pauses(node, send, start_worker, events):
    send("refuse")
    start_worker()
    until(lambda: counts(node).delayed or len(events()) > 2 * IMMEDIATE_REQUEUES)
    assert IMMEDIATE_REQUEUES < len(events()) <= 2 * IMMEDIATE_REQUEUES
