"""The event loop of a process whose main thread runs the handler."""

import subprocess
import sys

PROGRAM = """
import asyncio, signal
from raftq.worker.main_thread import MainThread

async def main():
    received = asyncio.Queue()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, received.put_nowait, "seen")
    thread.submit(lambda: signal.raise_signal(signal.SIGUSR1))
    print(await received.get())

thread = MainThread()
thread.serve_during(main())
"""


def test_a_hook_can_add_a_signal_handler():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], timeout=60) == b"seen\n"
