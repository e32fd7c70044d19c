"""The blocking clients and embedded nodes in a process that gevent has patched."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import raftq

PROGRAM = Path(__file__).with_name("gevent_program.py")


@pytest.mark.cluster
@pytest.mark.parametrize("when", ["first", pytest.param("imported", marks=pytest.mark.soak), "running"])
def test_everything_works_whenever_the_patch_is_applied(when, tmp_path):
    command = [sys.executable, PROGRAM, when, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.split()[-1] == "closed_clients_leave_no_descriptors"


def test_eventlet_is_refused(monkeypatch):
    patcher = SimpleNamespace(is_monkey_patched=lambda module: module == "thread")
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    with pytest.raises(raftq.InvalidArgument, match="eventlet"):
        raftq.Client("raftq://127.0.0.1:1")
