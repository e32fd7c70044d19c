"""`raftq bench ageing`: its arguments and, in the soak tests, a small run."""

import json

import pytest

from raftq.bench import ageing


def test_a_log_that_cannot_fit_is_a_usage_error(run):
    result = run("bench", "ageing", "--messages", str(10**15), env={"COLUMNS": "300"})
    assert result.exit_code == 2
    assert "lower --messages" in result.stderr


@pytest.mark.soak
@pytest.mark.cluster
def test_every_part_is_measured_and_plotted(run, tmp_path, monkeypatch):
    monkeypatch.setattr(ageing, "_SAMPLES", 1)
    monkeypatch.setattr(ageing, "_RESTARTS", 1)
    plot, sizes = tmp_path / "ageing.png", ("--jobs", "100", "--messages", "100")
    result = run("bench", "ageing", *sizes, "--plot", str(plot), "--json")
    assert result.exit_code == 0, result.stderr
    row = json.loads(result.stdout)
    assert min(row["aged_disk_factor"], row["log_restart_factor"]) > 0
    assert (row["compactions"], row["p99_factor"]) == (0, None)
    assert plot.read_bytes().startswith(b"\x89PNG")
