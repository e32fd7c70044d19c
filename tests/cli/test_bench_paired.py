"""Goal: the paired comparison runs each side on its own code, and fails for a version that costs more."""

import shutil
import subprocess
import sys

import pytest

from bench.paired.__main__ import ROOT, Comparison, Cost, last_release, unpack
from bench.paired.side import WORKLOADS

WASTE = """
_send_many = AsyncClient.send_many

async def _wasteful_send_many(self, *arguments, **options):
    sum(range(10_000_000))
    return await _send_many(self, *arguments, **options)

AsyncClient.send_many = _wasteful_send_many
"""


def test_a_round_that_slows_both_sides_or_one_stray_round_changes_no_verdict():
    old = [Cost(nodes=80, clients=20), Cost(nodes=800, clients=200), Cost(nodes=80, clients=20)]
    new = [Cost(nodes=80, clients=22), Cost(nodes=800, clients=220), Cost(nodes=300, clients=22)]
    comparison = Comparison("batches", old, new)
    assert comparison.line("total").split()[4:] == ["1.020", "(1.02", "to", "3.22)"]
    assert not comparison.is_slower(0.05)
    assert comparison.is_slower(0.01)


def test_the_cost_of_the_nodes_does_not_hide_slower_clients():
    old, new = [Cost(nodes=90, clients=10)], [Cost(nodes=90, clients=14)]
    assert Comparison("single-calls", old, new).is_slower(0.05)


def test_the_default_is_the_last_release_that_the_compatibility_tests_know():
    known = (ROOT / "tests/compat/compat_processes.py").read_text().partition("\n}")[0]
    assert f'"{last_release()}"' in known.splitlines()[-1]


def test_an_unknown_version_is_refused(tmp_path):
    with pytest.raises(SystemExit, match="no-such-commit is neither a commit nor a directory"):
        unpack("no-such-commit", tmp_path)


@pytest.mark.soak
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_every_workload_runs_and_planted_waste_fails_the_check(tmp_path):
    shutil.copytree(ROOT / "raftq", tmp_path / "raftq")
    with (tmp_path / "raftq/client/client.py").open("a") as client:
        client.write(WASTE)
    options = ["--new", tmp_path, "--rounds=1", "--seconds=0.5", "--tolerance=1"]
    command = [sys.executable, "-m", "bench.paired", *options, "--workloads", *WORKLOADS]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stdout.count(" total ") == len(WORKLOADS), done.stderr
    assert "batches" in done.stderr.partition("More than 100% slower: ")[2]
