"""The application of the Celery scenarios. Tasks append what they do to ./events."""

import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from celery import Celery
from celery.exceptions import Reject
from celery.worker.control import inspect_command
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

import raftq.contrib.kombu  # noqa: F401


def note(event):
    with Path("events").open("a") as events:
        events.write(f"{event}\n")


def record(name, until=None):
    note(f"start-{name}")
    while until and not Path(until).exists():
        time.sleep(0.02)
    note(f"done-{name}")
    return name


def total(numbers, more=0):
    return sum(numbers) + more


def flaky(self, countdown):
    note(f"try-{self.request.retries}")
    if not self.request.retries:
        raise self.retry(countdown=countdown)
    return self.request.retries


def retry_after(self, until):
    record(f"try-{self.request.retries}", until)
    if not self.request.retries:
        raise self.retry(countdown=0)


def poison(whole_worker=False):
    note("poison")
    if whole_worker:
        os.killpg(0, signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


def quit_worker(until):
    record("quit", until)
    signal.raise_signal(signal.SIGQUIT)


def refuse():
    raise Reject("refused", requeue=False)


def charge(name, seconds):
    with Path(name).open("a") as charges:
        charges.write("charged\n")
    if seconds:
        time.sleep(seconds)
    os.killpg(0, signal.SIGKILL)


def die_once(name):
    if not Path(name).exists():
        Path(name).touch()
        note(f"died-{name}")
        os.killpg(0, signal.SIGKILL)
    note(f"survived-{name}")


def notify(name, url):
    other = Celery(broker=url, set_as_current=False)
    other.conf.broker_transport_options = {"max_retries": 0}
    with other, suppress(OperationalError):
        other.send_task("notification", retry=False)
    note(f"notified-{name}")


def tick():
    Path("ticked").touch()


@inspect_command()
def peers(state):
    """The workers that this one has heard of by gossip."""
    return list(state.consumer.gossip.state.workers)


def create(url, prefix, options, arguments, settings):
    """`arguments` are those of the task queue."""
    app = Celery(broker=url, set_as_current=False)
    jobs, dead = f"{prefix}jobs", f"{prefix}dead"
    queues = [Queue(jobs, Exchange(jobs, "topic"), jobs, queue_arguments=arguments)]
    if settings.get("has_broadcast"):
        queues.append(Broadcast(f"{prefix}all", exclusive=True))
    if settings.get("has_spare_queue"):
        spare = f"{prefix}spare"
        queues.append(Queue(spare, Exchange(spare), spare, max_priority=9))
    if arguments.get("x-dead-letter-exchange") == "":
        arguments["x-dead-letter-routing-key"] = dead
    app.conf.update(
        task_queues=queues,
        task_default_queue=jobs,
        task_default_exchange=jobs,
        task_default_exchange_type="topic",
        task_default_routing_key=jobs,
        task_acks_late=True,
        control_exchange=f"{prefix}control",
        event_exchange=f"{prefix}events",
        broker_transport_options=options,
        worker_lost_wait=0.1,
        worker_proc_alive_timeout=60,
    )
    app.conf.update(settings)
    for function in (record, total, flaky, retry_after, poison, quit_worker, refuse):
        is_bound = function in (flaky, retry_after)
        app.task(name=function.__name__, shared=False, bind=is_bound)(function)
    app.task(name="routed", shared=False)(record)
    app.task(name="tick", shared=False, ignore_result=True)(tick)
    app.task(name="charge", shared=False, acks_late=False)(charge)
    for name, function in {"die_once": die_once, "notify": notify, "refuse_late": refuse}.items():
        app.task(name=name, shared=False, acks_late=True)(function)
    return app


if "TEST_APPLICATION" in os.environ:
    app = create(*json.loads(os.environ["TEST_APPLICATION"]))
