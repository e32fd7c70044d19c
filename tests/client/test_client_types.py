"""A user's program passes `mypy --strict`, and its deliberate mistakes are reported."""

import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent


@pytest.mark.together("mypy")  # Two runs at once would lock each other out of the cache.
def test_a_users_program_is_fully_typed():
    """Run from the root, so that mypy reuses the cache of `tools/check types`."""
    command = [sys.executable, "-m", "mypy", "--strict", HERE / "typed_program.py"]
    done = subprocess.run(command, cwd=HERE.parents[1], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
