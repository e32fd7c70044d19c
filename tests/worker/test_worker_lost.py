"""Handlers learn of a lost message, in the handler processes of a frozen worker."""

import signal
import subprocess
import sys

import pytest
from support.waiting import until

HANDLERS = """
import asyncio, time
from pathlib import Path
import raftq

def plain(message):
    extended_at = time.monotonic() + 2.5
    while message.delivery_count == 1 and not message.is_lost:
        if time.monotonic() > extended_at:
            Path("extended").touch()
        time.sleep(0.05)
    Path("lost" if message.is_lost else "again").touch()

async def awaiting(message):
    if message.delivery_count > 1:
        return Path("again").touch()
    try:
        async with message.cancel_if_lost():
            await asyncio.sleep(2.5)
            Path("extended").touch()
            await asyncio.Event().wait()
    except raftq.StaleReceipt:
        Path("lost").touch()
"""


@pytest.mark.cluster
@pytest.mark.parametrize("handler", ["plain", "awaiting"])
def test_a_frozen_workers_handler_stops_and_its_message_runs_again(handler, cluster, client, tmp_path):
    (tmp_path / "handlers.py").write_text(HANDLERS)
    client.create_queue("jobs", visibility_timeout=2)
    client.send("jobs", b"x")
    command = [sys.executable, "-m", "raftq", "worker", f"handlers:{handler}", "-q", "jobs"]
    command += ["--url", cluster.url, "--processes", "1"]
    with subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            until((tmp_path / "extended").exists)
            assert not (tmp_path / "lost").exists()
            worker.send_signal(signal.SIGSTOP)
            until((tmp_path / "lost").exists)
            worker.send_signal(signal.SIGCONT)
            until((tmp_path / "again").exists)
        finally:
            worker.kill()
