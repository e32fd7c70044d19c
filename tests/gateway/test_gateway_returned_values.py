"""Every tool that returns a dead letter from a dead-letter queue sends the same message."""

import json
from contextlib import closing

import pytest
from dashboard_support import Visitor
from gateway_support import Site
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.jobs.calls.format import Call, encode

URGENT = encode(Call(task="charge", id="1" * 32, priority=100))
ORDINARY = encode(Call(task="charge", id="2" * 32))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        site.visitor = Visitor(site.gateway())
        with raftq.Client(site.url) as site.client:
            yield site


def command(site, *words):
    result = CliRunner().invoke(app, [*words, "--url", site.url, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output


def submit(site, queue, action, **fields):
    site.visitor.get(f"/ui/queues/{queue}-dead/send")  # A page with a form sets the CSRF token.
    site.visitor.do(f"/ui/queues/{queue}-dead/{action}", **fields)


def move_task(site, queue):
    submit(site, queue, "move")


def dashboard_redrive(site, queue):
    submit(site, queue, "move/one", partition=0, offset=0)


def job_retry(site, queue):
    command(site, "job", "retry", "--queue", queue)


def dead_return(site, queue):
    command(site, "dead", "return", queue)


@pytest.mark.parametrize("tool", [move_task, dashboard_redrive, job_retry, dead_return])
def test_a_returned_job_has_its_body_key_headers_and_priority(site, tool):
    client, queue = site.client, tool.__name__
    client.create_queue(f"{queue}-dead")
    client.create_queue(queue, priorities=3, dead_letter_queue=f"{queue}-dead")
    client.send(queue, URGENT, key=b"customer", headers={"kind": "paid"}, priority=2)
    client.nack(client.receive(queue, wait=60), reject=True)
    until(lambda: client.describe_queue(f"{queue}-dead").ready)
    client.send(queue, ORDINARY, priority=1)

    tool(site, queue)

    until(lambda: not client.describe_queue(f"{queue}-dead").depth)
    [first] = client.receive(queue, wait=60)
    place, _ = json.loads(first.headers.pop("raftq-first-job"))  # It leads to the job's progress.
    assert place == [queue, 0, 0]
    assert (first.body, first.key, first.headers) == (URGENT, b"customer", {"kind": "paid"})
    assert client.describe_queue(queue).ready == 1
