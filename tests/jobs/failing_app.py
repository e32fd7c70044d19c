"""An application whose tasks fail in every way, and which reports to Sentry."""

import asyncio
import os
import signal
import threading
import time

import sentry_sdk
from support.sentry_file import start_sentry

from raftq.contrib.sentry import report
from raftq.jobs import Jobs, Retry, current

start_sentry(os.environ["EVENTS"])
jobs = Jobs(queue_prefix=os.environ["PREFIX"], middleware=[report])
both_running = asyncio.Barrier(2)


@jobs.task(queue="alerts")
def note(text):
    print("noted", text, flush=True)


def task(function=None, *, delivery_limit=1, **options):
    declare = jobs.task(on_failure=note, delivery_limit=delivery_limit, backoff="1ms", **options)
    return declare(function) if function else declare


@task(delivery_limit=2)
def raises(text):
    raise ValueError(text)


@task(delivery_limit=2)
def retries(text):
    raise Retry(0)


@task
def rejects(text):
    current().message.nack(reject=True)


@task
def crashes(text):
    os.kill(os.getpid(), signal.SIGKILL)


@task(max_handling_time=0.2 if os.environ.get("HAS_PROCESSES") else None)
def hangs(text):
    time.sleep(600)


@task
async def overlaps(text):
    sentry_sdk.set_tag(text, "set")
    await both_running.wait()
    threads = [each for each in threading.enumerate() if each.name.startswith("raftq-worker-")]
    raise LookupError(f"{len(threads)} threads")


@task(max_handling_time=0.2)
async def sleeps(text):
    try:
        await asyncio.sleep(600)
    finally:
        if text == "slow cleanup":
            await asyncio.sleep(1.5)


@task(max_handling_time=0.2)
async def blocks(text):
    time.sleep(1.5)  # noqa: ASYNC251
    await asyncio.sleep(600)
