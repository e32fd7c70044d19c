"""Which local files the tools open, and what a failed start leaves behind."""

import asyncio
import subprocess
import sys

from raftq.embedded import Node
from raftq.embedded.offline_recovery import QuorumRecovery
from raftq.past.files import Files


def test_offline_readers_expand_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    with Node(data=tmp_path / "data") as node, node.client() as client:
        client.create_queue("orders")
        client.create_queue("later")
    assert asyncio.run(Files("~/data").queue("orders", None)).name == "orders"
    with QuorumRecovery("~/data") as recovery:
        assert recovery.data == tmp_path / "data"


def test_dev_secure_without_its_extra_writes_no_password(tmp_path):
    code = "import sys; sys.modules['cryptography'] = None; import raftq.cli; raftq.cli.main()"
    command = [sys.executable, "-c", code, "dev", "--secure", "--port", "0", "--data", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=50)
    assert done.returncode == 1
    assert ".[security]" in done.stderr
    assert list(tmp_path.iterdir()) == []
