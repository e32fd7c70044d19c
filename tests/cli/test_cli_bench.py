"""Goal: a measurement leaves everything as it was.

Method: nodes on loopback, and the command as a user runs it.
"""

import asyncio
import json
import os
import subprocess
import sys
import time

import pytest
from cli_process import raftq

from raftq.cli.bench import reporter
from raftq.embedded.launcher.processes import Processes

pytestmark = pytest.mark.cluster


@pytest.mark.end_to_end
def test_bench_leaves_a_cluster_as_it_was(tmp_path):
    async def main():
        async with Processes(1, data=tmp_path / "data") as processes, processes.client() as client:
            await client.create_queue("bench")
            await client.send("bench", b"mine")
            options = ("--seconds", 0.2, "--rounds", 2, "--results", tmp_path / "new" / "rows.jsonl")
            done = await asyncio.to_thread(raftq, "bench", "publishers-1", "--url", processes.url, *options)
            assert done.returncode == 0, done.stderr
            assert [queue.name for queue in await client.list_queues()] == ["bench"]
            assert [message.body for message in await client.receive("bench")] == [b"mine"]

    asyncio.run(main())
    rows = (tmp_path / "new" / "rows.jsonl").read_text().splitlines()
    assert [json.loads(row)["round"] for row in rows] == [0, 1]


def test_bench_leaves_nothing_when_it_is_ended(tmp_path):
    """Also where Ctrl-C is ignored, as in what a script has put in the background."""
    bench = subprocess.Popen(
        ["/bin/sh", "-c", "trap '' INT; exec \"$@\"", "sh", sys.executable, "-m", "raftq", "bench", "--json"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    )
    try:
        deadline = time.monotonic() + 60
        while not list(tmp_path.glob("*/n1/**/*.log")):
            assert time.monotonic() < deadline
            time.sleep(0.1)
        bench.terminate()
        bench.wait(timeout=30)
    finally:
        bench.kill()
        bench.wait()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("variable", "is_local", "as_json", "said"),
    [
        ("raftq://127.0.0.1:1", True, False, "local nodes, not the cluster at RAFTQ_URL"),
        ("raftq://127.0.0.1:1", True, True, '{"warning": "measuring temporary local nodes'),
        ("", True, False, "temporary local nodes"),
        ("raftq://127.0.0.1:1", False, False, ""),
    ],
)
def test_a_benchmark_says_that_its_nodes_are_local(monkeypatch, capsys, variable, is_local, as_json, said):
    monkeypatch.setenv("RAFTQ_URL", variable)
    monkeypatch.setattr(reporter, "print_results", print)
    with reporter.reporting(0, as_json=as_json, is_local=is_local):
        notice = capsys.readouterr().err
    assert said in notice
    assert bool(notice) == is_local


def test_the_cases_that_run_as_a_load_keep_their_keys_and_their_ledger(tmp_path):
    ledger = tmp_path / "ledger.jsonl"
    cases = "publish-1k", "publishers-1", "drain-each"
    done = raftq("bench", *cases, "--seconds", 0.2, "--ledger", ledger, "--json", timeout=200)
    assert done.returncode == 0, done.stderr
    batched, single, drained = map(json.loads, done.stdout.splitlines())
    assert batched.keys() == single.keys() == drained.keys()
    assert {"messages_per_second", "client_us_per_message", "node_syncs", "tls"} <= batched.keys()
    assert drained["messages"] == 20_000
    rows = map(json.loads, ledger.read_text().splitlines())
    assert sum(row.get("count", 0) for row in rows) >= batched["messages"] > 0
