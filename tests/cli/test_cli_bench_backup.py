"""`raftq bench backup`: its arguments, its table and, in the soak tests, a whole run."""

import json

import pytest
from cli_process import raftq

from raftq.bench import copy_workloads
from raftq.errors import RaftqError

ROW = {
    "backup_megabytes_per_second": 100.0,
    "backup_rss_megabytes": 200.1,
    "restore_megabytes_per_second": 99.9,
    "restore_rss_megabytes": 200.0,
    "p99_ms": 2.0,
    "p99_during_backup_ms": 5.0,
    "p99_ratio": 2.5,
    "client_errors": 0,
}


def test_results_are_printed_as_a_table(run, monkeypatch):
    async def measure(*arguments):
        assert arguments == (1_000_000, 1_024, 2)
        return ROW

    monkeypatch.setattr(copy_workloads, "measure_backup", measure)
    result = run("bench", "backup", "--size", "1MB", "--partitions", 2, env={"COLUMNS": "200"})
    assert result.exit_code == 0, result.stderr
    lines = dict(line.split() for line in result.stdout.splitlines()[1:])
    assert lines.pop("case") == "backup"
    assert {name: float(text) for name, text in lines.items()} == ROW


@pytest.mark.parametrize("arguments", [("--size", "1000000GB"), ("--partitions", "0")])
def test_impossible_sizes_are_usage_errors(run, arguments):
    assert run("bench", "backup", *arguments).exit_code == 2


def test_a_send_counts_for_the_time_in_which_it_began():
    sends = copy_workloads._TimedSends([(began, began / 1_000) for began in range(1, 301)], [])
    assert (sends.p99_ms(1, 101), sends.p99_ms(101, 301)) == (100, 299)
    with pytest.raises(RaftqError, match="no send succeeded"):
        sends.p99_ms(400, 500)


@pytest.mark.soak
@pytest.mark.cluster
def test_a_queue_is_backed_up_and_restored_without_a_client_error():
    done = raftq("bench", "backup", "--size", "20MB", "--json")
    assert done.returncode == 0, done.stderr
    row = json.loads(done.stdout)
    assert row["client_errors"] == 0
    assert min(row["backup_rss_megabytes"], row["restore_rss_megabytes"]) > 10
