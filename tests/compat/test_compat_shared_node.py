"""A process of the last release and a current one share a node, as in a rolling deploy."""

import os
import signal
import subprocess

import pytest
from compat_processes import spawn, wait_for

from raftq.embedded import Node
from raftq.errors import InvalidArgument

pytestmark = pytest.mark.cluster

HOLDER = """
import sys
from raftq.embedded import Node

with Node(data=sys.argv[1], shared=True) as node:
    for _ in sys.stdin:
        node.ready()
        print(node.pid, flush=True)
"""


def test_either_version_uses_the_node_that_the_other_started(release, tmp_path):
    def released():
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        return spawn(release, "-c", HOLDER, tmp_path, **pipes)

    def pid_seen_by(holder):
        print(file=holder.stdin, flush=True)
        return int(holder.stdout.readline())

    with released() as first:
        old = pid_seen_by(first)
        with pytest.raises(InvalidArgument, match=r"other settings.*`admin_password`"):
            Node(data=tmp_path, shared=True, admin_password="a long password").open()
        with Node(data=tmp_path, shared=True) as node, node.client(timeout=60) as client:
            assert node.pid == old
            client.create_queue("q")
            client.send("q", b"one")
            first.stdin.close()
            assert first.wait(60) == 0
            assert node.not_ready() == []
            os.kill(old, signal.SIGKILL)
            wait_for("a current node", lambda: node.pid not in (None, old))
            with released() as second:
                assert pid_seen_by(second) == node.pid
            assert client.send("q", b"two").offset == 1
