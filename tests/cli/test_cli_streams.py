"""Commands and clients in a process whose standard streams are closed, or are ASCII only."""

import os
import subprocess
import sys

import pytest

from raftq.embedded import Node

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path):
    with Node("n1", data=tmp_path) as node:
        with node.client() as client:
            client.create_queue("q", labels={"team": "é"})
        yield node


def shell(node, arguments):
    environment = os.environ | {"RAFTQ_URL": node.url, "PYTHONIOENCODING": "ascii"}
    command = ["sh", "-c", f'"$0" {arguments}', sys.executable]
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, check=False, timeout=60
    )


def test_closed_streams_stop_no_send_and_lose_no_message(node):
    program = """-c 'import raftq; c = raftq.Client(); c.send("q", b"two"); c.close()'"""
    for arguments in "-m raftq send q one --json", program:
        assert shell(node, f"{arguments} <&- >&- 2>&-").returncode == 0
    refused = shell(node, "-m raftq receive q >&-")
    assert (refused.returncode, "standard output is closed" in refused.stderr) == (2, True)
    assert sorted(shell(node, "-m raftq receive q --max 9").stdout.split()) == ["one", "two"]


def test_text_that_cannot_be_encoded_is_escaped(node):
    described = shell(node, "-m raftq queue describe q")
    assert (described.returncode, "\\xe9" in described.stdout) == (0, True)
