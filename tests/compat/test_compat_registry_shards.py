"""A registry in a cluster of the last release gets current shards."""

import json
from contextlib import ExitStack

import pytest
from compat_processes import WAIT_SECONDS, Nodes
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.embedded import Node

pytestmark = pytest.mark.cluster


def command(url, line, status=0):
    result = CliRunner().invoke(app, ["federation", *line.split(), "--url", url])
    assert result.exit_code == status, (result.output, result.exception)
    return json.loads(result.stdout) if "--json" in line else result.output


def test_the_records_move_to_shards_and_between_them(release, tmp_path):
    def create(numbers):
        for number in numbers:
            client.create_queue(f"q{number}", clusters=["a"])
            client.send(f"q{number}", b"backlog")

    with ExitStack() as stack:
        home = stack.enter_context(Nodes(tmp_path, 1))
        home.start("n1", release)
        members = {name: stack.enter_context(Node(data=tmp_path / name)) for name in ("a", "b")}
        client = stack.enter_context(raftq.FederatedClient(home.url, timeout=WAIT_SECONDS))
        for name, node in members.items():
            client.add_cluster(name, node.url)
        create(range(6))
        assert "100.0%" in command(home.url, "shard add a")
        shards = command(members["a"].url, "shard add b --json")["shards"]
        assert sum(each["records"] for each in shards) == 6
        create(range(6, 12))
        assert "lookups" in command(members["b"].url, "status")
        assert "shard remove b" in command(home.url, "remove b", status=1)
        assert len(command(home.url, "shard remove a --json")["shards"]) == 1
        assert [len(client.receive(each.name, wait=30)) for each in client.list_queues()] == [1] * 12


def test_status_fails_while_a_shard_is_down(tmp_path):
    with Node(data=tmp_path / "home") as home:
        with Node(data=tmp_path / "a") as shard:
            command(home.url, f"add a {shard.url}")
            command(home.url, "shard add a")
        assert "unreachable" in command(home.url, "status --timeout 2", status=1)
