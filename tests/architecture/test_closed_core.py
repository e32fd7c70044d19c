"""Goal: the client and a node work without the packages that are built on them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raftq

REMOVED = (
    "jobs",
    "worker",
    "gateway",
    "contrib",
    "checks",
    "federation",
    "copies",
    "archive",
    "past",
    "spark",
    "bench",
    "sim",
    "embedded/launcher",
    "cli",
)
"""Folders, relative to the package."""

PROGRAM = """
from importlib.util import find_spec
from pathlib import Path

import raftq
from raftq.embedded import Node

assert Path(raftq.__file__).parent == Path.cwd() / "raftq", raftq.__file__
assert find_spec("raftq.jobs") is None

with Node(data="data") as node, node.client() as client:
    assert isinstance(client, raftq.Client)
    client.create_queue("orders")
    receipt = client.send("orders", b"two coffees")
    [order] = client.receive("orders", wait=30.0)
    order.ack()
    [status] = client.message_status("orders", receipt)
    print(order.body.decode(), status.state)
"""


@pytest.mark.cluster
def test_a_message_is_sent_received_and_acked_without_the_optional_packages(tmp_path):
    copy = shutil.copytree(Path(raftq.__file__).parent, tmp_path / "raftq")
    missing = [name for name in REMOVED if not (copy / name).is_dir()]
    assert not missing, "these packages have moved; update REMOVED"
    for name in sorted(REMOVED, reverse=True):  # A nested package goes before its parent.
        shutil.rmtree(copy / name)
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)

    result = subprocess.run(
        [sys.executable, program], cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
    )

    assert result.returncode == 0, result.stderr
    assert result.stdout == "two coffees acked\n"
