"""`raftq job run` and the "Run now" buttons."""

import json
import re
import shlex
from contextlib import closing
from types import SimpleNamespace

import pytest
from dashboard_support import Visitor
from gateway_support import Site
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.jobs import Jobs


@pytest.fixture
def shop(tmp_path):
    with closing(Site(tmp_path)) as site, closing(Jobs(site.url)) as jobs, raftq.Client(site.url) as client:
        charge = jobs.task(name="shop.charge", key="{account}")(lambda account: account)
        retrying = [charge.enqueue(account) for account in "abc"]
        for _ in retrying:
            messages = client.receive("default", max_messages=1, wait=20)
            client.nack(messages, delay=900, reason="down")
        behind, scheduled = map(charge.using(delay=900).enqueue, "ad")
        yield SimpleNamespace(site=site, client=client, retrying=retrying, behind=behind, scheduled=scheduled)


def test_the_command(shop):
    def job(*words, status=0):
        result = CliRunner().invoke(app, ["job", *words, "--url", shop.site.url])
        assert result.exit_code == status, result.output
        return json.loads(result.stdout) if "--json" in words else " ".join(result.output.split())

    job("run", status=2)
    job("run", shop.behind.id, "--task", "shop.charge", status=2)
    job("run", shop.behind.id, shop.behind.id + "0", status=1)
    assert "did you mean 'shop.charge'" in job("run", "--queue", "default", "--task", "charge")
    dry = job("run", "--queue", "default", "--dry-run")
    assert "would make 3 jobs of shop.charge ready" in dry
    assert shop.client.describe_queue("default").ready == 0

    first = job("run", shop.behind.id, shop.behind.id)
    assert re.search("made 1 job .* earlier job of its key", first)
    assert re.search("ready already .* earlier job of its key", job("run", shop.behind.id))

    _, advised, _ = job("retry", shop.retrying[0].id).split("`")
    pasted = CliRunner().invoke(app, shlex.split(advised)[1:])
    assert pasted.output == "made 1 job of shop.charge ready\n"
    shop.client.pause_queue("default")
    result = job("run", "--queue", "default", "--task", "shop.charge", "--json")
    assert (result["ready"], result["paused_queues"]) == (2, ["default"])
    assert shop.scheduled.status().state == "delayed"

    shop.client.create_queue("sqs", semantics="sqs")
    assert "SQS semantics" in job("run", "--queue", "sqs", "--dry-run", status=1)


def test_the_buttons(shop):
    visitor = Visitor(shop.site.gateway())
    for path in ("/ui/jobs", f"/ui/jobs/job?id={shop.retrying[0].id}"):
        assert '/run">' in visitor.get(path).text
    assert "Run now" in visitor.read(f"/ui/jobs/job?id={shop.behind.id}")
    page = visitor.read(visitor.do("/ui/jobs/job/run", id=shop.behind.id))
    assert re.search("Made 1 job ready.* earlier job of its key", page)
    assert "Run now" not in page
    assert "Run all retrying" in visitor.read("/ui/jobs")
    page = visitor.read(visitor.do("/ui/jobs/run", queue="default", task="shop.charge"))
    assert "Made 3 jobs ready" in page
    assert shop.scheduled.status().state == "delayed"
    assert visitor.get("/ui/jobs?made_ready=1&behind_key=<b>").status == 400
