"""RAFTQ_EVENT_LOOP chooses the event loop. tools/pythons runs this file with each value."""

import asyncio
import os
import subprocess
import sys

import pytest

import raftq
from raftq.base.env.loop import private_loop, run


async def running_loop():
    return "asyncio" if isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop) else "uvloop"


@pytest.mark.parametrize("name", ["asyncio", "uvloop"])
def test_the_variable_chooses_the_loop_of_commands_and_blocking_clients(monkeypatch, name):
    monkeypatch.setenv("RAFTQ_EVENT_LOOP", name)
    assert run(running_loop()) == name
    with asyncio.Runner(loop_factory=private_loop) as runner:
        assert runner.run(running_loop()) == name


def test_a_loop_that_cannot_be_used_is_an_error(monkeypatch):
    monkeypatch.setenv("RAFTQ_EVENT_LOOP", "trio")
    with pytest.raises(raftq.InvalidArgument, match="asyncio or uvloop"):
        run(running_loop())
    monkeypatch.setenv("RAFTQ_EVENT_LOOP", "uvloop")
    monkeypatch.setitem(sys.modules, "uvloop", None)
    with pytest.raises(raftq.NotInstalled, match="pip install uvloop"):
        run(running_loop())


def test_tests_and_their_child_processes_run_on_the_chosen_loop():
    chosen = os.environ.get("RAFTQ_EVENT_LOOP")
    assert asyncio.run(running_loop()) == (chosen or "asyncio")
    program = "from raftq.base.env.loop import loop_factory; print(type(loop_factory()()).__module__)"
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output.startswith(chosen or "uvloop")
