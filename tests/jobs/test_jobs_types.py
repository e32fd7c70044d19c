"""A user's tasks keep their types under `mypy --strict`."""

import subprocess
import sys
from pathlib import Path

import pytest

import raftq

TYPED = """
from typing import Any, assert_type
from raftq.jobs import Job, Jobs

jobs = Jobs()

@jobs.task
def bare(rows: int) -> str: return ""

@jobs.task(keep_result=True, key=lambda rows, **_: rows)
async def export(rows: int, *, title: str = "") -> list[str]: return []

async def main() -> None:
    assert_type(bare(1), str)
    assert_type(bare.enqueue(1).result(), str)
    assert_type(await export(1), list[str])
    assert_type(export.using(delay="2s").enqueue(1, title=""), Job[list[str]])
    assert_type(await (await export.aenqueue(1)).aresult(timeout=1), list[str])
    assert_type(jobs.get(""), Job[Any])
    assert bare.enqueue(1).status().state != "succeeded"  # type: ignore[comparison-overlap]
    bare.enqueue("1")  # type: ignore[arg-type]
    export.using(priority=1).enqueue(1, tile="")  # type: ignore[call-arg]
    await export.aenqueue()  # type: ignore[call-arg]
    async with jobs.flow() as flow:
        flow.add(bare, 1)
        flow.then(export.using(delay="2s"), 1, title="")
        flow.on_failure(export, rows=1)
        flow.add(bare, "1")  # type: ignore[arg-type]
        flow.add(main)  # type: ignore[arg-type]
        flow.then(export.using(priority=1), 1, tile="")  # type: ignore[call-arg]
        flow.then(export, 1, title=2)  # type: ignore[arg-type]
        flow.on_failure(bare)  # type: ignore[call-arg]
        flow.on_failure(bare, "1")  # type: ignore[arg-type]
    assert_type(flow.job, Job[Any])
"""


@pytest.mark.together("mypy")  # It reuses the cache of `tools/check types`.
def test_mypy_checks_arguments_and_knows_results(tmp_path):
    """With `--strict`, an `ignore` that hides no error is an error."""
    (tmp_path / "typed.py").write_text(TYPED)
    command = [sys.executable, "-m", "mypy", "--strict", tmp_path / "typed.py"]
    root = Path(raftq.__file__).parents[1]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
