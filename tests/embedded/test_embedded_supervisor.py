"""The supervisor of `raftq node --processes` starts no child from another release's files."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from unittest import mock

from raftq.base import installation
from raftq.base.backoff import Backoff
from raftq.embedded.launcher import supervisor

REPORT = '{"node": "first", "listen": "", "admin_listen": null, "url": ""}'


def test_children_stay_down_once_the_files_are_replaced(tmp_path, monkeypatch, caplog):
    started = []

    async def spawn(child):
        started.append(child.name)
        monkeypatch.setattr(installation, "installed_version", lambda: "99.0.0")
        program = f"input(); print({REPORT!r})"
        return await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdin=PIPE, stdout=PIPE)

    monkeypatch.setattr(supervisor, "_spawn", spawn)
    monkeypatch.setattr(supervisor, "RESTART_SECONDS", Backoff(first=0.01, limit=0.01))
    children = [
        supervisor.SupervisedProcess(
            name=name, directory=tmp_path / name, is_first=name == "first", settings=lambda _: b""
        )
        for name in ("first", "joining")
    ]
    running = supervisor.Supervisor(children, lambda _: None, mock.Mock())
    is_clean = asyncio.run(asyncio.wait_for(running.run(), 60))
    assert (is_clean, started) == (False, ["first"])
    assert caplog.text.count("replaced by 99.0.0") == len(children)
