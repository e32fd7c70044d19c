"""Workers of 0.9.0 and of this release run each other's typed calls, although only 0.9.0 marks their names."""

import subprocess

import pytest
from compat_processes import CURRENT, LAST_LEVEL, WAIT_SECONDS, spawn

from raftq.embedded import Node

pytestmark = pytest.mark.cluster

PROGRAM = """
import sys
from datetime import date
from pathlib import PurePosixPath
from raftq.jobs import Jobs

jobs = Jobs(sys.argv[1])

@jobs.task(name="basic")
def basic(day: date):
    print(repr(day))

@jobs.task(name="extended")
def extended(path: PurePosixPath):
    print(repr(path))

if sys.argv[2] == "send":
    basic.enqueue(date(2030, 1, 2))
    extended.enqueue(PurePosixPath("a/b"))
else:
    jobs.worker(burst=True).run()
jobs.close()
"""


def output_of(tree, *arguments):
    with spawn(tree, "-c", PROGRAM, *arguments, stdout=subprocess.PIPE) as process:
        try:
            output, _ = process.communicate(timeout=WAIT_SECONDS)
        finally:
            process.kill()
    assert process.returncode == 0
    return output


@pytest.mark.parametrize("is_sender_current", [False, True])
def test_a_typed_call_runs_in_the_other_release(release, tmp_path, is_sender_current):
    sender, worker = (CURRENT, release) if is_sender_current else (release, CURRENT)
    with Node(data=tmp_path, max_feature_level=LAST_LEVEL) as node:
        output_of(sender, node.url, "send")
        received = output_of(worker, node.url, "work").splitlines()
    assert sorted(received) == ["PurePosixPath('a/b')", "datetime.date(2030, 1, 2)"]
