"""A registry from release 0.3.0 is sharded after a rolling upgrade, under a running client of that release."""

import json
import subprocess
from contextlib import ExitStack

import pytest
from compat_processes import CURRENT, HERE, THIRD, WAIT_SECONDS, Nodes, spawn, wait_for
from typer.testing import CliRunner

import raftq
from raftq.base.limits import AUTOMATIC_LEVEL
from raftq.cli.main import app
from raftq.embedded import Node

pytestmark = pytest.mark.cluster


def command(url, line, status=0):
    result = CliRunner().invoke(app, ["federation", *line.split(), "--url", url])
    assert result.exit_code == status, (result.output, result.exception)
    return json.loads(result.stdout) if "--json" in line else result.output


@pytest.mark.campaign("count")
@pytest.mark.parametrize("count", [1, 2])
def test_a_released_client_follows_the_shards(tree_of, count, tmp_path):
    with ExitStack() as stack:
        home = stack.enter_context(Nodes(tmp_path, count))
        for name in home.names:
            home.start(name, tree_of(THIRD))
        members = {name: stack.enter_context(Node(data=tmp_path / name)) for name in ("a", "b")}
        wait_for("level 3", lambda: home.status("n1").get("feature_level") == 3)
        client = stack.enter_context(raftq.FederatedClient(home.url, timeout=WAIT_SECONDS))
        for name, node in members.items():
            client.add_cluster(name, node.url)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        script = HERE / "compat_sharded.py"
        released = stack.enter_context(spawn(tree_of(THIRD), script, home.url, **pipes))
        stack.callback(released.kill)

        def ask(line):
            print(line, file=released.stdin, flush=True)
            return int(released.stdout.readline())

        assert ask("create") == 6
        for name in home.names:
            with pytest.raises(raftq.UnsupportedVersion, match="feature level 4"):
                client.add_shard("a")
            home.stop(name)
            home.start(name, CURRENT)
        wait_for("the new level", lambda: home.status("n1").get("feature_level") == AUTOMATIC_LEVEL)

        assert "100.0%" in command(home.url, "shard add a")
        shards = command(members["a"].url, "shard add b --json")["shards"]
        assert sum(each["records"] for each in shards) == 6
        assert ask("create") == 12
        assert "lookups" in command(members["b"].url, "status")
        assert "shard remove b" in command(home.url, "remove b", status=1)
        assert len(command(home.url, "shard remove a --json")["shards"]) == 1
        assert ask("receive") == 12


def test_status_fails_while_a_shard_is_down(tmp_path):
    with Node(data=tmp_path / "home") as home:
        with Node(data=tmp_path / "a") as shard:
            command(home.url, f"add a {shard.url}")
            command(home.url, "shard add a")
        assert "unreachable" in command(home.url, "status --timeout 2", status=1)
