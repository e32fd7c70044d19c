"""The application of the tests of how tasks are settled. Tasks append their names to ./events."""

import os
import signal
import time
from pathlib import Path

from celery import Celery
from celery.exceptions import Reject
from kombu.exceptions import OperationalError

import raftq.contrib.kombu  # noqa: F401

app = Celery(broker=os.environ.get("TEST_BROKER"), set_as_current=False)
app.conf.worker_proc_alive_timeout = 60


@app.task(name="note", shared=False)
def note(event):
    with Path("events").open("a") as events:
        events.write(f"{event}\n")


@app.task(name="linger", shared=False)
def linger(fails):
    note("start")
    time.sleep(0.5)
    note("end")
    if fails:
        raise ValueError


@app.task(name="kill_worker", shared=False)
def kill_worker(worker_file):
    note("kill_worker")
    os.kill(int(Path(worker_file).read_text()), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="notify", acks_late=True, shared=False)
def notify(url, is_caught):
    note(f"notify-{url.partition(':')[0]}-{is_caught}")
    other = Celery(broker=url, set_as_current=False)
    other.conf.update(broker_transport_options={"max_retries": 0}, broker_connection_timeout=1.5)
    try:
        other.send_task("notification", retry=False)
    except OperationalError:
        if not is_caught:
            raise


@app.task(name="refuse", acks_late=True, shared=False)
def refuse():
    note("refuse")
    raise Reject("not now", requeue=True)
