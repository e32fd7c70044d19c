"""The benchmark of tasks runs on every system, and fills every cell of its tables."""

import json
import re
import subprocess
import sys

import psycopg
import pytest
from redis import Redis

from bench import publish
from bench.postgres_server import find_postgres, postgres_server
from bench.redis_server import redis_server
from bench.task_systems.figures import BESIDE_PEERS, OWN_RATIOS, PEERS
from bench.task_systems.shared_cases import Meter
from raftq.bench.brokers.driver import find_program
from raftq.bench.brokers.processes import costs_of, has_ended
from raftq.version import VERSION

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="uses /proc and prctl")
needs_redis = pytest.mark.skipif(not find_program("redis-server"), reason="needs redis-server on the PATH")
needs_postgres = pytest.mark.skipif(not find_postgres(), reason="needs PostgreSQL's initdb")


@pytest.mark.cluster
@needs_linux
@needs_redis
@needs_postgres
@pytest.mark.soak
def test_a_tiny_run_gives_every_figure():
    command = [sys.executable, "-m", "bench.jobs_worker", "--tasks=20", "--rounds=1", "--no-tuning"]
    done = subprocess.run(command, cwd=publish.ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    tables = publish.task_tables([json.loads(line) for line in done.stdout.splitlines()])
    assert all(f"| {label} |" in tables for label in (*BESIDE_PEERS, *OWN_RATIOS))
    assert publish.figure(None) not in tables
    assert all(" | ".join(("raftq", *peers)) in tables for peers in PEERS.values())
    for name in (f"raftq {VERSION}", "procrastinate ", "dramatiq ", "PostgreSQL ", "Redis "):
        assert name in tables.splitlines()[-1]
    if (publish.ROOT / ".git").exists():
        commit = json.loads(done.stdout.splitlines()[0])["commit"]
        assert re.fullmatch("[0-9a-f]{8,}(-dirty)?", commit)
        assert f"at commit {commit}" in tables


@pytest.mark.cluster
@needs_linux
@needs_redis
def test_the_durable_redis_syncs_every_write():
    with redis_server(syncs=True) as server, Redis.from_url(server.url) as redis:
        settings = redis.config_get("append*")
    assert (settings["appendonly"], settings["appendfsync"]) == ("yes", "always")


@pytest.mark.cluster
@needs_linux
@needs_postgres
def test_postgres_syncs_every_commit_and_the_cpu_of_its_backends_counts():
    with postgres_server(find_postgres()) as server, psycopg.connect(server.url) as database:
        for setting in ("fsync", "synchronous_commit"):
            assert database.execute(f"SHOW {setting}").fetchone() == ("on",)
        meter = Meter([server.process_id])
        backend = [database.info.backend_pid]
        before = costs_of(backend)
        database.execute("SELECT count(*) FROM generate_series(1, 1000000)")
        used_us = costs_of(backend).since(before).cpu_seconds * 1e6
        assert meter.per(1)["server_cpu_micros"] > used_us / 2 > 0
    assert has_ended(server.process_id)


def test_a_ratio_is_to_the_better_peer():
    about = {"round": 0, "python": "3.11", "machine": "a laptop", "libraries": []}
    rows = [
        about | {"case": "no-op", "system": system, "per_second": rate, "cpu_micros": cpu}
        for system, rate, cpu in (("raftq", 600, 50), ("Dramatiq", 200, 100), ("Taskiq", 300, 500))
    ]
    tables = publish.task_tables(rows)
    assert "| no-op jobs/s | 600 | 200 | 300 | 2x (one pair) |" in tables
    assert "| µs of CPU for a no-op job | 50 | 100 | 500 | 0.5x (one pair) |" in tables
