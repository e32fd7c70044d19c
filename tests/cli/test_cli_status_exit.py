"""`raftq cluster status` exits 1 without a majority. It is given the status of simulated nodes."""

import json

from support.server_world import ServerCluster
from typer.testing import CliRunner

from raftq.cli.cluster import cluster_status as cluster
from raftq.cli.main import app


def test_the_exit_status_follows_the_majority(monkeypatch):
    def status(*options):
        world.run(2)
        found = world.connect("n1").control(do="status")
        monkeypatch.setattr(cluster, "with_client", lambda *_: found)
        return CliRunner().invoke(app, ["cluster", "status", *options], catch_exceptions=False)

    with ServerCluster(groups=1, start=False) as world:
        world.start("n1")
        assert status().exit_code == 1
        world.start("n2", "n3")
        world.leader(1)
        world.kill("n3")
        assert status().exit_code == 0
        world.kill("n2")
        text, data = status(), status("--json")
        assert (text.exit_code, data.exit_code) == (1, 1)
        assert "no majority" in text.stderr
        assert "group 1 has no majority (n2, n3 unreachable)" in json.loads(data.stdout)["unavailable"]
