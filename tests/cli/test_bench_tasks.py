"""The benchmark of tasks runs on all three systems, and fills every cell of its tables."""

import json
import subprocess
import sys

import pytest

from bench import publish
from bench.task_systems.figures import BESIDE_PEERS, OWN_RATIOS
from raftq.bench.brokers.driver import find_program


@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="reads CPU times from /proc")
@pytest.mark.skipif(not find_program("redis-server"), reason="needs redis-server on the PATH")
def test_a_tiny_run_gives_every_figure():
    command = [sys.executable, "-m", "bench.jobs_worker", "--tasks=20", "--rounds=1", "--no-tuning"]
    done = subprocess.run(command, cwd=publish.ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    tables = publish.task_tables([json.loads(line) for line in done.stdout.splitlines()])
    assert all(f"| {label} |" in tables for label in (*BESIDE_PEERS, *OWN_RATIOS))
    assert publish.figure(None) not in tables


def test_a_ratio_is_to_the_better_peer():
    about = {"round": 0, "python": "3.11", "machine": "a laptop", "libraries": []}
    rows = [
        about | {"case": "no-op", "system": system, "per_second": rate, "cpu_micros": cpu}
        for system, rate, cpu in (("raftq", 600, 50), ("Dramatiq", 200, 100), ("Taskiq", 300, 500))
    ]
    tables = publish.task_tables(rows)
    assert "| no-op jobs/s | 600 | 200 | 300 | 2x (one pair) |" in tables
    assert "| µs of CPU for a no-op job | 50 | 100 | 500 | 0.5x (one pair) |" in tables
