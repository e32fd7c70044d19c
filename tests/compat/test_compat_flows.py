"""Current workers share flows with the workers and tools of the last release."""

import json
import subprocess
from contextlib import closing

import pytest
from compat_flows import Application
from compat_processes import LAST_LEVEL, WAIT_SECONDS, run_script, spawn
from support.waiting import until

from raftq.embedded import Node
from raftq.jobs import JobFailed, Jobs, current

pytestmark = pytest.mark.cluster


@pytest.fixture
def url(tmp_path):
    with Node(data=tmp_path, max_feature_level=LAST_LEVEL) as node:
        yield node.url


def declare_total(app):
    @app.jobs.task(name="total", queue="totals")
    def total() -> int:
        return sum(job.result() for job in current().previous)

    return total


def test_workers_and_tools_of_the_last_release_share_flows(release, url):

    def released_tool(command, job):
        arguments = "-m", "raftq", "job", command, job.id, "--json", "--url", url
        with spawn(release, *arguments, stdout=subprocess.PIPE) as process:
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
        assert run_script(release, "compat_flows.py", url).endswith("[1]\n")
        until(lambda: flow.job.status().state == "ready")
        app.jobs.worker("totals", burst=True).run()
        steps = released_tool("show", flow.job)["flow"]["steps"]
        assert [step["state"] for step in steps] == [*["succeeded"] * 3, "running", "pending"]

        assert run_script(release, "compat_flows.py", url).endswith("[2, -1]\n")
        assert released_tool("retry", flow.job)["retried"] == 1
        app.jobs.worker(burst=True).run()
        assert app.runs == [-1]
        with pytest.raises(JobFailed, match="step 5 has failed"):
            flow.job.result(0)
        released_tool("abort", waiting.job)
        assert waiting.job.status().reason == "cancelled"
