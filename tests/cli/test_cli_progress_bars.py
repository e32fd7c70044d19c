"""A progress bar on a terminal leaves a redirected standard output alone."""

import json

import pytest

from raftq.cli.bench.reporter import reporting
from raftq.cli.framework.output import print_json
from raftq.cli.framework.progress_bars import ProgressBar


@pytest.fixture(autouse=True)
def _terminal(monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")


def test_a_benchmarks_rows_reach_standard_output(capsys):
    with reporting(1, as_json=True) as reporter:
        reporter.add({"case": "move"})
    assert json.loads(capsys.readouterr().out) == {"case": "move"}


def test_a_result_that_is_printed_under_a_bar_reaches_standard_output(capsys):
    with ProgressBar():
        print_json({"moved": 1})
    assert json.loads(capsys.readouterr().out) == {"moved": 1}
