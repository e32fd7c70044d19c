"""Typed values with their shapes meet the senders and workers of release 0.7.0."""

import json
from contextlib import closing
from pathlib import Path

import pytest
from compat_processes import SEVENTH, run_script
from compat_shaped_tasks import Upload, application, check_results, keys_and_ids
from support.waiting import until


@pytest.fixture
def run_released(tree_of, raftq_cluster):
    def run(step):
        tree = tree_of(SEVENTH)
        return json.loads(run_script(tree, "compat_shaped_tasks.py", raftq_cluster.url, step))

    return run


def test_a_released_worker_runs_the_calls_that_it_accepts(run_released, raftq_cluster):
    jobs, tasks = application(raftq_cluster.url)
    with closing(jobs):
        sent = keys_and_ids(jobs, tasks)
        extended = tasks[0].enqueue(Upload(Path("a")))
        assert run_released("work") == sent
        check_results(tasks)

        assert extended.status().error.startswith("UnknownTask")  # It would have passed text.
        until(lambda: extended.status().state == "ready")
        jobs.worker(burst=True).run()
        assert extended.result(timeout=60) == Upload(Path("a"))


def test_a_released_sender_gets_its_values_back(run_released, raftq_cluster):
    jobs, tasks = application(raftq_cluster.url)
    with closing(jobs):
        assert run_released("send") == keys_and_ids(jobs, tasks)
        jobs.worker(burst=True).run()
        check_results(tasks)
        run_released("check")
