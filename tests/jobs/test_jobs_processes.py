"""An application's set-up and time limits in handler processes."""

import importlib
import subprocess

import jobs_set_up_app
import jobs_world as world
import pytest
from support.waiting import until

cluster, prefix = world.cluster, world.prefix

pytestmark = pytest.mark.cluster


@pytest.fixture
def app(cluster, prefix, monkeypatch, tmp_path):
    monkeypatch.setenv("JOBS_PREFIX", prefix)
    monkeypatch.setenv("JOBS_STOPPED", str(tmp_path / "stopped"))
    importlib.reload(jobs_set_up_app).jobs.configure(cluster.url)
    yield jobs_set_up_app
    jobs_set_up_app.jobs.close()


def is_running(pid):
    listing = subprocess.run(["ps", "-o", "stat=", "-p", pid], capture_output=True, check=False)
    return listing.stdout.strip()[:1] not in {b"", b"Z"}


@pytest.mark.parametrize("concurrency", [1, 10])
def test_the_set_up_runs_only_in_the_handler_process(app, tmp_path, concurrency):
    sent = [app.awaiting.enqueue() for _ in range(10)]
    with world.working(app.jobs, "default", processes=1, concurrency=concurrency):
        spare_threads = int(concurrency > 1)
        assert [job.result(100) for job in sent] == [["async", spare_threads]] * 10
        assert app.plain.enqueue().result(100) == "plain"
    assert (tmp_path / "stopped").exists()
    assert app.loops == []


@pytest.mark.parametrize(
    ("task", "queue", "concurrency"),
    [("soft_plain", "main", 1), ("soft_async", "default", 2), ("hard_async", "default", 2)],
)
def test_a_time_limit_ends_an_orphan_in_another_session(app, tmp_path, task, queue, concurrency):
    """Each task handles the interruption, and kills only its own child."""
    path = tmp_path / "pid"
    with world.working(app.jobs, queue, processes=1, concurrency=concurrency):
        job = getattr(app, task).enqueue(str(path))
        until(lambda: job.status().state in {"acked", "dead"})
        until(lambda: not is_running(path.read_text()))
