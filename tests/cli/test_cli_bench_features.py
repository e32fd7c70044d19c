"""`raftq bench features`, as a user runs it."""

import json

import pytest
from cli_process import raftq

from raftq.bench.cases import FEATURE_WORKLOADS

pytestmark = pytest.mark.cluster


def test_a_backlog_case_prints_its_costs():
    done = raftq("bench", "features", "priorities", "--messages", 1_500)
    assert done.returncode == 0, done.stderr
    assert b"priorities" in done.stdout
    assert b"restart" in done.stdout


def test_jobs_reach_waiting_workers_once():
    done = raftq("bench", "jobs-5", "--seconds", 0.2, "--json")
    assert done.returncode == 0, done.stderr
    row = json.loads(done.stdout)
    assert (row["messages"], row["lost"], row["duplicates"]) == (60, 0, 0)
    assert row["entries_per_message"] > 0
    assert row["p50_ms"] > 0


def test_a_case_with_its_own_nodes_refuses_a_cluster(run):
    result = run("bench", "jobs-5", "--secure", env={"COLUMNS": "300"})
    assert result.exit_code == 2
    assert "starts its own nodes" in result.stderr


def test_an_unknown_case_is_a_usage_error(run):
    result = run("bench", "features", "nothing")
    assert result.exit_code == 2
    assert "fifo" in result.stderr


@pytest.mark.soak
@pytest.mark.parametrize("case", FEATURE_WORKLOADS)
def test_every_case_measures_something(case):
    done = raftq("bench", "features", case, "--messages", 2_000, "--seconds", 1, "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["messages"] > 0
