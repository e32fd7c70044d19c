"""Runs the command line in a process of its own."""

import subprocess
import sys


def raftq(*arguments, timeout=100, **options):
    """A finished command."""
    return subprocess.run(
        [sys.executable, "-m", "raftq", *map(str, arguments)],
        capture_output=True,
        timeout=timeout,
        check=False,
        **options,
    )
