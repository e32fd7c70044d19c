"""An application with its own set-up, and with tasks whose subprocesses hang."""

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from raftq.jobs import Jobs, current

tenant, loops = ContextVar("tenant"), []

CONVERTER = """
import os, sys, time
if os.fork() == 0:
    os.setsid()
    with open(sys.argv[1], "w") as file:
        file.write(str(os.getpid()))
time.sleep(120)
"""
COMMAND = [sys.executable, "-S", "-c", CONVERTER]


@asynccontextmanager
async def scope(_message):
    assert loops == [asyncio.get_running_loop()]
    tenant.set(current().task)
    yield


async def start():
    loops.append(asyncio.get_running_loop())


jobs = Jobs(
    queue_prefix=os.environ.get("JOBS_PREFIX", ""),
    middleware=[scope],
    on_start=start,
    on_stop=lambda: Path(os.environ["JOBS_STOPPED"]).touch(),
)


@jobs.task(name="plain", keep_result=True)
def plain():
    return tenant.get()


@jobs.task(name="async", keep_result=True)
async def awaiting():
    await asyncio.sleep(0.01)
    current().message.extend(60)
    return tenant.get(), sum("raftq-worker" in each.name for each in threading.enumerate())


@jobs.task(queue="main", soft_time_limit=2)
def soft_plain(path):
    with suppress(TimeoutError):
        subprocess.run([*COMMAND, path], check=False)


async def convert(path):
    process = await asyncio.create_subprocess_exec(*COMMAND, path)
    with suppress(asyncio.CancelledError):
        await process.wait()
    process.kill()
    await process.wait()


soft_async = jobs.task(name="soft", soft_time_limit=2)(convert)
hard_async = jobs.task(name="hard", max_handling_time=2, delivery_limit=1)(convert)
