"""`raftq bench ageing`: its arguments and, in the soak tests, a small run."""

import json

import pytest

from raftq.bench import ageing


def test_a_log_that_cannot_fit_is_a_usage_error(run):
    result = run("bench", "ageing", "--messages", str(10**15), env={"COLUMNS": "300"})
    assert result.exit_code == 2
    assert "lower --messages" in result.stderr


@pytest.mark.parametrize(("flag", "value"), [("--keys", 10**15), ("--value-size", 0)])
def test_impossible_keys_are_a_usage_error(run, flag, value):
    result = run("bench", "ageing", "--only", "keys", flag, str(value), env={"COLUMNS": "300"})
    assert result.exit_code == 2
    assert flag in result.stderr


@pytest.mark.soak
@pytest.mark.cluster
def test_every_part_is_measured_and_plotted(run, tmp_path, monkeypatch):
    monkeypatch.setattr(ageing, "_SAMPLES", 1)
    monkeypatch.setattr(ageing, "_RESTARTS", 1)
    plot, sizes = tmp_path / "ageing.png", ("--jobs", "100", "--messages", "100", "--keys", "20")
    result = run("bench", "ageing", *sizes, "--audit-retention", "1d", "--plot", str(plot), "--json")
    assert result.exit_code == 0, result.stderr
    row = json.loads(result.stdout)
    assert min(row["aged_disk_factor"], row["log_restart_factor"]) > 0
    assert min(row["dead_letters_megabytes"], row["keys_disk_factor"]) > 0
    assert (row["splitting_compactions"], row["splitting_p99_factor"]) == (0, None)
    assert (row["compactions"], row["p99_factor"]) == (0, None)
    # The protocol lets a batch travel whole while a quarter of it is retained.
    assert row["keys_values_megabytes"] < row["keys_load_megabytes"] < 4 * row["keys_values_megabytes"]
    assert plot.read_bytes().startswith(b"\x89PNG")
