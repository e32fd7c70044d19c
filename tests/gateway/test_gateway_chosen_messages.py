"""`skip` and `redeliver` through the command line and the dashboard."""

import json
from contextlib import closing
from uuid import uuid4

import pytest
from dashboard_support import Visitor
from gateway_support import Site
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        site.visitor = Visitor(site.gateway())
        with raftq.Client(site.url) as site.client:
            yield site


@pytest.fixture
def name(site):
    """A log in which billing has acknowledged 0/0, and has 0/1 in flight and 0/2 ready."""
    name = uuid4().hex
    site.client.create_queue(name, partitions=1, retain="log")
    site.client.subscribe(name, "billing")
    site.client.send_many(name, [b"0", b"1", b"2"])
    first, site.held = site.client.receive(name, subscription="billing", max_messages=2)
    site.client.ack(first)
    return name


def command(site, *words, status=0):
    result = CliRunner().invoke(app, ["queue", *words, "-s", "billing", "--url", site.url])
    assert result.exit_code == status, result.output
    return result


def states(site, name, subscription="billing"):
    return [
        each.state for each in site.client.message_status(name, [(0, n) for n in range(3)], subscription=subscription)
    ]


def test_the_commands_tell_each_outcome_and_fail_for_what_they_could_not_do(site, name):
    result = command(site, "skip", name, "0/0", "0/1", "0/2", "0/9", status=1)
    assert [line[:20] for line in result.stdout.splitlines()] == ["0/1: it is in flight", "0/2: it is a dead le"]
    assert "cannot skip 2 messages" in result.stderr
    site.client.ack(site.held)
    assert states(site, name) == ["acked", "dead", "dead"]
    assert states(site, name, "default") == ["ready"] * 3
    assert "already" in command(site, "skip", name, "0/2").stdout
    rows = map(json.loads, command(site, "redeliver", name, "0/0", "0:2", "--json").stdout.splitlines())
    assert [(each["offset"], each["outcome"]) for each in rows] == [(0, "redelivered"), (2, "redelivered")]
    assert states(site, name) == ["ready", "dead", "ready"]
    command(site, "skip", name, "2", status=2)


def test_the_page_of_a_subscription_offers_both(site, name):
    path = f"/ui/queues/{name}/subscription"
    page = site.visitor.get(f"{path}?subscription=billing").text
    assert f'action="{path}/skip"' in page
    assert f'action="{path}/redeliver"' in page

    def post(verb, message, **fields):
        return site.visitor.post(f"{path}/{verb}", subscription="billing", message=message, **fields)

    refused = post("skip", "0/0")
    assert refused.status == 400
    assert "already acknowledged" in refused.text
    assert [post("skip", each).status for each in ("2", "", "1/0")] == [400] * 3
    assert post("skip", "0/2", queue_id=9_999).status == 400
    assert "it is a dead letter" in site.visitor.read(post("skip", "0/2").headers["location"])
    assert post("redeliver", "0:0").status == 303
    assert states(site, name) == ["ready", "in_flight", "dead"]
    site.client.ack(site.held)
