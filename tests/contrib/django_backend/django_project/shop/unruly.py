"""Tasks that fail in each way, or that depend on their thread or event loop."""

import asyncio
import os
import signal
import subprocess
import threading
import time

from asgiref.sync import sync_to_async

from raftq.contrib.django.api import base, signals

loops = []


def finished(task_result, **_):
    errors = [each.exception_class.__name__ for each in task_result.errors]
    os.write(1, f"finished {task_result.task.name} {errors}\n".encode())


signals.task_finished.connect(finished)


async def start():
    loops.append(asyncio.get_running_loop())


@base.task
async def uses_loop():
    assert loops == [asyncio.get_running_loop()]
    assert await sync_to_async(threading.current_thread)() is threading.main_thread()


@base.task
async def waits():
    os.write(1, b"waiting\n")
    await asyncio.sleep(600)


@base.task
def uses_signals():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)


@base.task
def raises():
    raise ValueError("declined")


@base.task
def dies():
    os.kill(os.getpid(), signal.SIGKILL)


@base.task
def hangs():
    time.sleep(600)


@base.task
def lingers():
    try:
        time.sleep(600)
    finally:
        os.write(1, b"cleaned up\n")


@base.task
def converts():
    subprocess.run(["sh", "-c", "sleep 120 & echo converter $!; wait"], check=False)
