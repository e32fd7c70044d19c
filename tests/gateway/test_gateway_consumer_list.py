"""The command and the dashboard list blocking clients, workers and SQS leases, and keep names and keys text."""

import json
import os
import threading
from contextlib import closing

import pytest
from dashboard_support import Visitor
from gateway_support import Site, create, receive, send, until
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.worker import Worker


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        site.endpoint = site.gateway()
        with raftq.Client(site.url, name="<b>billing</b>") as site.client:
            yield site


def command(*arguments):
    return CliRunner().invoke(app, arguments).stdout


def test_a_holder_is_shown_as_text(site):
    site.client.create_queue("held", partitions=1)
    site.client.subscribe("held", "billing")
    arguments = ("queue", "consumers", "held", "-s", "billing", "--url", site.url)
    assert "has no consumer" in command(*arguments)
    site.client.send("held", b"x", key=b"<i>\x1b\xff")
    assert site.client.receive("held", subscription="billing", wait=5)
    table = command(*arguments)
    assert table.splitlines()[1].split()[:3] == [site.client.name, "1", "0/0"]
    assert "\x1b" not in table
    row = json.loads(command(*arguments, "--json"))
    assert (row["name"], row["in_flight"], row["oldest_position"]) == ("<b>billing</b>", 1, [0, 0])
    page = Visitor(site.endpoint).get("/ui/queues/held/subscription?subscription=billing").text
    section = page.partition('id="consumers"')[2].partition("</section>")[0]
    assert "&lt;b&gt;billing&lt;/b&gt;" in section
    assert "<td>0/0</td>" in section
    assert "<i>" not in page


def test_sqs_leases_have_the_name_of_their_gateway(site):
    sqs = site.sqs(site.endpoint)
    url = create(sqs, "leased")
    send(sqs, url, "one")
    assert receive(sqs, url, WaitTimeSeconds=5)
    [found] = site.client.consumers("leased")
    assert found.in_flight == 1
    assert found.name.endswith(f"(pid {os.getpid()})")


def test_a_worker_has_its_name(site):
    site.client.create_queue("worked")
    site.client.send("worked", b"x")
    release = threading.Event()
    worker = Worker(lambda _: release.wait(30), "worked", url=site.url, name="resizer-1", burst=True)
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        until(lambda: [(each.name, each.in_flight) for each in site.client.consumers("worked")] == [("resizer-1", 1)])
    finally:
        release.set()
        thread.join()
