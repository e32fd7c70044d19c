"""Aborts and progress in handler processes."""

import asyncio
import importlib
import os
import signal

import jobs_long_app
import jobs_world as world
import pytest
from support.waiting import until

from raftq.client.consuming.settle import record_losses
from raftq.jobs import Progress
from raftq.worker.monitoring import AbortsAndProgress

cluster, prefix = world.cluster, world.prefix

pytestmark = pytest.mark.cluster


@pytest.fixture
def app(cluster, prefix, monkeypatch):
    monkeypatch.setenv("JOBS_PREFIX", prefix)
    monkeypatch.setattr("raftq.jobs.core.abort_watch._POLL_SECONDS", 0.05)
    monkeypatch.setattr("raftq.worker.pool._ABORT_FORCE_SECONDS", 0)
    monkeypatch.setattr("raftq.worker.pool._ABORT_KILL_SECONDS", 600)
    importlib.reload(jobs_long_app).jobs.configure(cluster.url)
    yield jobs_long_app
    jobs_long_app.jobs.close()


def start(task, path, *arguments):
    job = task.enqueue(str(path), *arguments)
    until(lambda: path.exists() and path.read_text())
    return job


@pytest.mark.parametrize(("concurrency", "sleep_seconds"), [(1, 600), (2, 0.02)])
def test_a_process_survives_aborts_and_a_job_its_process(app, tmp_path, concurrency, sleep_seconds):
    plain, awaiting = tmp_path / "plain", tmp_path / "async"
    with world.working(app.jobs, processes=1, concurrency=concurrency):
        process = app.process_id.enqueue().result(100)
        assert start(app.sleeps, plain, sleep_seconds).abort(timeout=60)
        assert plain.read_text().split() == ["started", "Aborted"]
        assert start(app.awaits, awaiting).abort(timeout=60)
        assert awaiting.read_text().split() == ["started", "CancelledError"]

        job = app.resumes.enqueue()
        assert until(job.progress).cursor == process
        os.kill(process, signal.SIGKILL)
        job.result(100)
        assert job.progress() == Progress(999, None, process)


def test_a_stubborn_job_is_killed_after_its_neighbor_has_finished(app, tmp_path, monkeypatch):
    monkeypatch.setattr("raftq.worker.pool._ABORT_KILL_SECONDS", 0)
    with world.working(app.jobs, processes=1, concurrency=3, shutdown_timeout=200):
        process = app.process_id.enqueue().result(100)
        neighbor = start(app.waits_for_file, tmp_path / "neighbor", str(tmp_path / "release"))
        stubborn = start(app.ignores, tmp_path / "stubborn")
        assert not stubborn.abort(timeout=0)
        until(lambda: app.process_id.enqueue().result(100) != process)
        assert stubborn.status().state == "in_flight"
        (tmp_path / "release").touch()
        neighbor.result(60)
        until(lambda: stubborn.status().reason == "cancelled")
        with pytest.raises(ProcessLookupError):
            os.kill(process, 0)
    assert (tmp_path / "neighbor").read_text().split() == ["started"]


@pytest.mark.parametrize("options", [{"concurrency": 2}, {"processes": 1}, {"processes": 1, "concurrency": 2}], ids=str)
def test_a_superseded_attempt_is_stopped_wherever_it_runs(app, tmp_path, monkeypatch, options):
    deliveries = []
    begin = AbortsAndProgress.begin

    def noting(self, message, control):
        deliveries.append((asyncio.get_running_loop(), message))
        begin(self, message, control)

    monkeypatch.setattr(AbortsAndProgress, "begin", noting)
    with world.working(app.jobs, visibility_timeout=1, **options):
        for task in app.reports, app.reports_async:
            path = tmp_path / task.name
            job = start(task, path)
            loop, message = deliveries[-1]
            loop.call_soon_threadsafe(record_losses, [message], "the test has taken it")
            job.result(100)
            until(lambda path=path: "Superseded" in path.read_text())
            assert sorted(path.read_text().split()) == ["Superseded", "started", "started"]
            assert deliveries[-1][1].failures == 0
