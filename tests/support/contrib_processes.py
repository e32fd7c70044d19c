"""Starts third-party servers for a test."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress


def kill(process):
    """SIGKILL a process from `running` together with its workers."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextmanager
def running(*arguments, env=None, **options):
    command = [sys.executable, "-m", *map(str, arguments)]
    env = os.environ | (env or {})
    process = subprocess.Popen(command, env=env, start_new_session=True, **options)
    try:
        yield process
    finally:
        kill(process)
