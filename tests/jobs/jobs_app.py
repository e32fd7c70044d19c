"""The application that `raftq worker --app jobs_app:jobs` runs in the tests."""

import os
import signal
import time

from raftq.jobs import Jobs, Retry, current

jobs = Jobs(os.environ.get("JOBS_URL"), queue_prefix=os.environ.get("JOBS_PREFIX", ""))


@jobs.task(keep_result=True)
async def parent(number):
    return (await child.aenqueue(number)).id


@jobs.task(keep_result=True, queue="children")
def child(number):
    if current().attempt == 1:
        raise Retry(0)
    return number + 1


@jobs.task(keep_result=True, queue="unruly", delivery_limit=1)
def crashes():
    os.kill(os.getpid(), signal.SIGKILL)


@jobs.task(keep_result=True, queue="unruly", soft_time_limit="100ms", reject_on=TimeoutError)
def sleeps():
    time.sleep(600)
