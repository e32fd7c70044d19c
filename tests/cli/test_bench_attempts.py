"""`bench.attempts` writes an archive that has the attempts that it reports."""

import json
import subprocess
import sys
from pathlib import Path


def run(module, *arguments):
    command = [sys.executable, "-m", module, *map(str, arguments)]
    return json.loads(subprocess.check_output(command, cwd=Path(__file__).parents[2]))


def test_an_analysis_finds_the_true_counts(tmp_path):
    truth = run("bench.attempts", tmp_path / "archive", "--attempts", 300, "--per-batch", 3)
    assert truth["acked"] + truth["nacked"] == 300
    found = run("bench.analyze", tmp_path / "archive")
    assert (found["messages"], found["attempts"], found["failed"]) == (truth["messages"], 300, truth["nacked"])
