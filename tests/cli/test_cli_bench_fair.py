"""`raftq bench fair`: its arguments, its table and, in the soak tests, a whole run."""

import json

import pytest
from cli_process import raftq

from raftq.bench import fairness

RESULTS = {
    ("quiet_key", 1_000): {"quiet_key_position": None},
    ("many_keys", 1_000, 100): {
        "plain_node_cpu_seconds": 1.0,
        "fair_node_cpu_seconds": 5.0,
        "cpu_ratio": 5.0,
        "extra_rss_megabytes": 100.1,
    },
    ("limited_rate", 500, 15): {"achieved_rate": 470.0, "rate_error_percent": -6.0, "client_errors": 0},
}


@pytest.mark.parametrize(
    ("only", "figures"),
    [
        ((), ["-", "1.00", "5.00", "5.00", "100.10", "470.00", "-6.00", "0"]),
        (("--only", "keys"), ["1.00", "5.00", "5.00", "100.10"]),
    ],
)
def test_results_are_printed_as_a_table(run, monkeypatch, only, figures):
    for name, *_ in RESULTS:

        async def measure(*arguments, name=name):
            return RESULTS[name, *arguments]

        monkeypatch.setattr(fairness, name, measure)
    result = run("bench", "fair", "--messages", 1_000, *only, env={"COLUMNS": "200"})
    assert result.exit_code == 0, result.stderr
    printed = [line.split()[-1] for line in result.stdout.splitlines()[1:]]
    assert printed == ["fair", "1,000", "100", "500", *figures]


@pytest.mark.parametrize("arguments", [("--messages", 10**15), ("--keys", 10**7), ("--rate", 0), ("--only", "all")])
def test_impossible_sizes_are_usage_errors(run, arguments):
    assert run("bench", "fair", *arguments).exit_code == 2


def test_the_rate_leaves_out_the_first_burst_and_counts_an_outage():
    handled = [0.0] * 4 + [quarter / 4 for quarter in range(1, 60) if not 20 <= quarter < 24]
    assert fairness.rate_row(handled, 4, begin=2, end=12) == {
        "achieved_rate": 3.6,
        "rate_error_percent": -10,
        "busiest_second": 4,
        "longest_gap_ms": 1_250,
    }


@pytest.mark.soak
@pytest.mark.cluster
def test_a_whole_run_finds_the_quiet_key_and_has_no_client_error():
    done = raftq("bench", "fair", "--messages", "5000", "--seconds", "3", "--json")
    assert done.returncode == 0, done.stderr
    row = json.loads(done.stdout)
    assert row["quiet_key_position"] in {1, 2}
    assert row["client_errors"] == 0
    assert min(row["cpu_ratio"], row["achieved_rate"]) > 0
