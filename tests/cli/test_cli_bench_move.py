"""`raftq bench move`: its arguments, its table and, in the soak tests, a whole run."""

import json

import pytest
from cli_process import raftq

from raftq.bench import copy_workloads

ROW = {
    "megabytes_per_second": 50.0,
    "producer_pause_ms": 20.0,
    "consumer_pause_ms": 300.0,
    "client_errors": 0,
    "skipped_or_repeated": 2,
    "extra_rss_megabytes": 99.9,
}


def test_results_are_printed_as_a_table(run, monkeypatch):
    async def measure(size, message_bytes):
        assert (size, message_bytes) == (1_000_000, 100)
        return ROW

    monkeypatch.setattr(copy_workloads, "measure_move", measure)
    result = run("bench", "move", "--size", "1MB", "--message-size", "100", env={"COLUMNS": "200"})
    assert result.exit_code == 0, result.stderr
    lines = dict(line.split() for line in result.stdout.splitlines()[1:])
    assert lines.pop("case") == "move"
    assert {name: float(text) for name, text in lines.items()} == ROW


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("--size", "1000000GB"), "lower --size"),
        (("--size", "100"), "at most --size"),
        (("--message-size", "0"), "--message-size"),
    ],
)
def test_impossible_sizes_are_usage_errors(run, arguments, text):
    result = run("bench", "move", *arguments, env={"COLUMNS": "300"})
    assert result.exit_code == 2
    assert text in result.stderr


@pytest.mark.parametrize(("offsets", "count"), [([], 0), ([4, 5], 0), ([4, 4, 5], 1), ([4, 7], 2)])
def test_skipped_and_repeated_offsets_are_counted(offsets, count):
    assert copy_workloads._irregular(offsets) == count


@pytest.mark.soak
@pytest.mark.cluster
def test_a_partition_moves_without_a_client_error():
    done = raftq("bench", "move", "--size", "20MB", "--json")
    assert done.returncode == 0, done.stderr
    row = json.loads(done.stdout)
    assert (row["client_errors"], row["skipped_or_repeated"]) == (0, 0)
    assert row["megabytes_per_second"] > 0
