"""Flows meet the workers and the nodes of release 0.7.0, and the workers and tools of 0.8.0."""

import json
import subprocess
from contextlib import closing

import pytest
from compat_flows import Application
from compat_processes import EIGHTH, SEVENTH, WAIT_SECONDS, Nodes, run_script, spawn
from support.waiting import until

import raftq
from raftq.jobs import JobFailed, Jobs, current

pytestmark = pytest.mark.cluster


def declare_total(app):
    @app.jobs.task(name="total", queue="totals")
    def total() -> int:
        return sum(job.result() for job in current().previous)

    return total


def test_an_old_worker_runs_the_members_and_a_new_one_the_flow(tree_of, raftq_cluster):
    def run_released():
        """Its output has its warnings, and then the numbers that it has doubled."""
        return run_script(tree_of(SEVENTH), "compat_flows.py", raftq_cluster.url)

    app = Application(raftq_cluster.url)
    total = declare_total(app)
    with closing(app.jobs):
        with app.jobs.flow() as flow:
            for number in 1, 2, 3:
                flow.add(app.double, number)
            flow.then(total)
        assert run_released() == "[]\n"
        assert flow.job.status().delivery_count == 0

        app.jobs.worker("totals", burst=True).run()
        assert run_released() == "[1, 2, 3]\n"
        assert flow.job.status().state == "ready"

        app.jobs.worker("totals", burst=True).run()
        assert flow.job.result(0) == 12
        assert app.runs == []


def test_workers_and_tools_of_the_last_release_share_flows(tree_of, raftq_cluster):
    url, tree = raftq_cluster.url, tree_of(EIGHTH)

    def released_tool(command, job):
        arguments = "-m", "raftq", "job", command, job.id, "--json", "--url", url
        with spawn(tree, *arguments, stdout=subprocess.PIPE) as process:
            return json.loads(process.communicate(timeout=WAIT_SECONDS)[0])

    app = Application(url)
    total = declare_total(app)
    with closing(app.jobs), closing(Jobs(url, queues={"mail": {}})) as other_service:
        with app.jobs.flow() as flow:
            flow.add(app.double, 1)
            flow.then(total)
            flow.then(total)
            flow.then(app.double, 2)
            flow.then(app.double, -1)
        with app.jobs.flow() as waiting:
            waiting.add(app.double.using(delay="1h"), 50)
        other_service.worker("mail", burst=True).run()
        until(lambda: flow.job.status().state == "ready")

        # The released worker lacks the queue "totals", so it runs the first step and hands over.
        assert run_script(tree, "compat_flows.py", url).endswith("[1]\n")
        until(lambda: flow.job.status().state == "ready")
        app.jobs.worker("totals", burst=True).run()
        steps = released_tool("show", flow.job)["flow"]["steps"]
        assert [step["state"] for step in steps] == [*["succeeded"] * 3, "running", "pending"]

        assert run_script(tree, "compat_flows.py", url).endswith("[2, -1]\n")
        assert released_tool("retry", flow.job)["retried"] == 1
        app.jobs.worker(burst=True).run()
        assert app.runs == [-1]
        with pytest.raises(JobFailed, match="step 5 has failed"):
            flow.job.result(0)
        released_tool("abort", waiting.job)
        assert waiting.job.status().reason == "cancelled"


def test_flows_succeed_die_and_are_aborted_on_old_nodes(tree_of, tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", tree_of(SEVENTH))
        until(lambda: nodes.status("n1"))
        app = Application(nodes.url)
        total = declare_total(app)

        def start(task, *numbers):
            with app.jobs.flow() as flow:
                for number in numbers:
                    flow.add(task, number)
                flow.then(total)
                flow.on_failure(app.double, 100)
            return flow.job

        with closing(app.jobs), raftq.Client(nodes.url) as client:
            sound = start(app.double, 1, 2, 3)
            broken = start(app.double, -1)
            waiting = start(app.double.using(delay="1h"), 50)
            app.jobs.worker(burst=True).run()
            assert sound.result(0) == 12
            with pytest.raises(JobFailed, match="negative"):
                broken.result(0)
            assert client.describe_queue("default").delayed == 1
            assert waiting.abort()
            assert client.describe_queue("default").delayed == 0
            assert sorted(app.runs) == [-1, 1, 2, 3, 100]
