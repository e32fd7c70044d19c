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


SHARING = """
import asyncio, signal, uvloop
from raftq.worker.shutdown import ShutdownDeadline, StopSignals

async def main():
    loop, seen, stops = asyncio.get_running_loop(), asyncio.Event(), []
    with StopSignals(ShutdownDeadline(60), stops.append, print).installed():
        loop.add_signal_handler(signal.SIGTERM, seen.set)
        signal.raise_signal(signal.SIGTERM)
        await seen.wait()
        loop.remove_signal_handler(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
    print(stops)

asyncio.run(main())
uvloop.run(main())
"""


def test_a_job_s_signal_handler_does_not_replace_the_worker_s():
    output = subprocess.check_output([sys.executable, "-c", SHARING], timeout=60)
    assert output == b"[False, True]\n" * 2
