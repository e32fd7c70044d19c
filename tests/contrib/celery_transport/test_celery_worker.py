"""Real workers on a three-node cluster."""

import time

import celery_application
import pytest
from celery_pools import CONCURRENT, POOLS, PYTHONPATH, on_pools
from kombu import pools
from support.contrib_processes import kill, running
from support.waiting import until

from raftq.contrib.kombu.mapping import queue_name

pytestmark = pytest.mark.cluster
QUEUE = queue_name("jobs: é/1")


@pytest.fixture
def app(raftq_cluster):
    with celery_application.create(raftq_cluster.url) as app:
        yield app
        pools.reset()


@pytest.fixture
def worker(raftq_cluster, tmp_path, pool):
    return lambda name, **variables: running(
        *("celery", "-A", "celery_application", "worker", "-c", 2, "-n", f"{name}@test"),
        *POOLS[pool],
        env={"TEST_BROKER": raftq_cluster.url, "PYTHONPATH": PYTHONPATH, **variables},
        cwd=tmp_path,
    )


@pytest.fixture
def events(tmp_path):
    (tmp_path / "events").touch()
    return lambda: (tmp_path / "events").read_text().split()


@on_pools(default=["prefork"])
@pytest.mark.end_to_end
def test_no_task_is_lost_when_a_worker_and_the_leader_are_killed(
    app, worker, events, raftq_cluster, raftq_client, tmp_path, pool
):
    size = 1 if pool == "solo" else 2
    record = app.tasks["record"]
    with worker("first") as first:
        for number in range(30):
            record.delay(number, until="go")
        until(lambda: len(events()) >= size)
        with worker("second"):
            until(lambda: len(events()) >= 2 * size)
            kill(first)
            raftq_cluster.kill_leader(QUEUE)
            (tmp_path / "go").touch()
            for number in range(30, 60):
                record.delay(number)
            until(lambda: raftq_client.describe_queue(QUEUE).counts.settled == 60)
            assert set(events()) >= {f"done-{number}" for number in range(60)}
            assert app.control.ping(timeout=30, limit=1) == [{"second@test": {"ok": "pong"}}]


@on_pools(CONCURRENT, default=["prefork"])
def test_long_tasks_and_countdowns_run_once_even_through_a_warm_shutdown(app, worker, events, raftq_client, tmp_path):
    record = app.tasks["record"]
    # A shorter timeout would run out while a loaded machine stalls.
    with worker("only", TEST_VISIBILITY="10") as process:
        record.apply_async(["tomorrow"], countdown=86_400)
        record.delay("long", until="go")
        until(events)
        assert record.apply_async(["later"], countdown=11).get(timeout=60) == "later"
        app.backend.result_consumer.stop()
        process.terminate()
        time.sleep(12)  # Longer than the visibility timeout.
        assert raftq_client.receive(QUEUE) == []
        (tmp_path / "go").touch()
        assert process.wait(60) == 0
    assert events() == ["start-long", "start-later", "done-later", "done-long"]
    counts = raftq_client.describe_queue(QUEUE).counts
    assert (counts.settled, counts.delayed, counts.depth) == (2, 1, 1)
    assert not [each.name for each in raftq_client.list_queues() if "pidbox" in each.name]
