"""Long tasks for handler processes. Each notes its events in a file."""

import asyncio
import os
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from raftq.jobs import Aborted, Jobs, current

jobs = Jobs(queue_prefix=os.environ.get("JOBS_PREFIX", ""))


@contextmanager
def noting(path):
    with Path(path).open("a", buffering=1) as file:
        try:
            print("started", file=file)
            yield
        except BaseException as error:
            print(type(error).__name__, file=file)
            raise


@jobs.task
def sleeps(path, seconds):
    with noting(path):
        while True:
            time.sleep(seconds)


@jobs.task
async def awaits(path):
    with noting(path):
        await asyncio.sleep(600)


@jobs.task
def ignores(path):
    while True:
        with suppress(Aborted), noting(path):
            time.sleep(600)


@jobs.task
def waits_for_file(path, awaited):
    with noting(path):
        while not Path(awaited).exists():
            time.sleep(0.02)


@jobs.task(keep_result=True)
def process_id():
    return os.getpid()


@jobs.task(backoff=0.01)
def resumes():
    if current().progress is None:
        current().report(1, cursor=os.getpid())
        time.sleep(600)
    for done in range(1_000):
        current().report(done, cursor=current().progress.cursor)


@jobs.task
def reports(path):
    with noting(path):
        while current().message.delivery_count == 1:
            current().report(1)
            time.sleep(0.02)


@jobs.task
async def reports_async(path):
    with noting(path):
        while current().message.delivery_count == 1:
            current().report(1)
            await asyncio.sleep(0.02)
