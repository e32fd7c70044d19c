"""The benchmark of flows runs each of its parts."""

import json
import subprocess
import sys

import pytest

from bench import publish
from raftq.bench.brokers.driver import find_program

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(sys.platform != "linux", reason="uses /proc and prctl")]


def tiny_run(*parts):
    command = [sys.executable, "-m", "bench.flows", *parts, "--members=5", "--waiting=5"]
    command += ["--seconds=2", "--rounds=1", "--no-tuning"]
    done = subprocess.run(command, cwd=publish.ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.soak
def test_a_tiny_run_measures_members_and_waiting_flows():
    *cases, without, waiting, takeover = tiny_run("raftq", "waiting", "takeover")
    assert [row["case"] for row in cases] == ["fan-in", "chain", "batch"]
    assert all(row["cpu_micros"] > row["worker_cpu_micros"] > 0 for row in cases)
    assert (without["flows"], waiting["flows"]) == (0, 5)
    assert waiting["worker_mib"] > 0
    assert takeover["slowest_flow_millis"] >= takeover["new_flow_millis"] > 0


@pytest.mark.skipif(not find_program("redis-server"), reason="needs redis-server on the PATH")
def test_a_tiny_run_measures_celery():
    rows = tiny_run("celery-synced")
    assert [row["case"] for row in rows] == ["fan-in", "chain"]
    assert all(row["cpu_micros"] > row["worker_cpu_micros"] > 0 for row in rows)
