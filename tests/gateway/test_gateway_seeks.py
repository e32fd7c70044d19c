"""Seeks through the dashboard and the command line."""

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
        site.endpoint = site.gateway()
        with raftq.Client(site.url) as site.client:
            yield site


@pytest.fixture
def name(site):
    """A log whose subscription has acknowledged two of five messages."""
    name = uuid4().hex
    site.client.create_queue(name, retain="log", partitions=1)
    site.client.subscribe(name, "billing")
    site.client.send_many(name, [b"m"] * 5)
    site.client.ack(site.client.receive(name, subscription="billing", max_messages=2))
    return name


def depth(site, name):
    return site.client.describe_queue(name, subscription="billing").depth


def test_the_command_counts_refuses_and_moves(site, name):
    def seek(*arguments, succeeds=True):
        result = CliRunner().invoke(app, ["queue", "seek", name, "-s", "billing", *arguments, "--url", site.url])
        assert (result.exit_code == 0) == succeeds, result.output
        return " ".join(result.output.split())

    assert "would get 2 messages" in seek("--to", "1d", "--dry-run")
    assert "skip 3 unfinished messages; that needs --force" in seek("--to", "latest", "--dry-run")
    assert f"seek {name} -s billing --to latest --force" in seek("--to", "latest", succeeds=False)
    assert "ambiguous" in seek("--to", "1798000000", succeeds=False)
    assert depth(site, name) == 3
    moved = json.loads(seek("--to", "0/1", "--json"))
    assert (moved["repeated"], moved["offsets"], depth(site, name)) == (1, [{"partition": 0, "offset": 1}], 4)


def test_the_dashboard_previews_and_moves(site, name):
    visitor, page = Visitor(site.endpoint), f"/ui/queues/{name}/subscription"
    assert "Go on from" in visitor.read(f"{page}?subscription=billing")
    previewed = visitor.post(f"{page}/seek/preview", subscription="billing", to="latest")
    shown = visitor.read(previewed.headers["location"].partition("#")[0])
    assert "skip 3 unfinished messages" in shown
    assert "Skip them and seek" in shown
    assert visitor.post(f"{page}/seek/preview", subscription="billing", to="soon").status == 400
    assert visitor.post(f"{page}/seek", subscription="billing", to="latest").status >= 400
    assert depth(site, name) == 3
    assert visitor.post(f"{page}/seek", subscription="billing", to="latest", force=1).status == 303
    assert depth(site, name) == 0
