"""A Django project in one file, for every release from 0.4.0 on.

    python compat_django.py enqueue|work URL WALL_NS PREFIX...

`work` runs the tasks that `enqueue` has left under each queue prefix, and checks what they are given.
"""

import os
import signal
import sys
import time
from datetime import UTC, datetime, timedelta

import django
from compat_processes import clock_set_to
from django.conf import settings
from django.core.management import call_command

import raftq

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task

ACTION, URL, WALL_NS, *PREFIXES = sys.argv[1:]
BACKEND = "raftq.contrib.django.RaftqBackend"
settings.configure(
    INSTALLED_APPS=["raftq.contrib.django"],
    TASKS={
        each: {"BACKEND": BACKEND, "OPTIONS": {"url": URL, "timeout": 60, "queue_prefix": each}} for each in PREFIXES
    },
)
django.setup()

CALLS = [(50, ("urgent", 2**70), {}), (0, (), {"to": {"é": [1.5, None]}}), (-50, ("last",), {})]
"""Priority and arguments, in the order in which they are to run."""
seen = []


@task(backend=PREFIXES[0], takes_context=True)
def note(context, *args, **kwargs):
    seen.append((context.task_result.task.priority, args, kwargs))
    if len(seen) == len(CALLS):
        os.kill(os.getpid(), signal.SIGTERM)


def enqueue(prefix):
    for priority, args, kwargs in reversed(CALLS):
        note.using(backend=prefix, priority=priority).enqueue(*args, **kwargs)
    tomorrow = datetime.fromtimestamp(time.time_ns() / 1e9, UTC) + timedelta(days=1)
    note.using(backend=prefix, run_after=tomorrow).enqueue("not yet")


def work(prefix):
    seen.clear()
    call_command("raftq_worker", backend=prefix)
    assert seen == CALLS, seen
    with raftq.Client(URL, timeout=60) as client:
        counts = client.describe_queue(f"{prefix}default").counts
    assert counts == raftq.SubscriptionCounts(delayed=1, settled=len(CALLS)), counts


with clock_set_to(int(WALL_NS)):
    for each in PREFIXES:
        {"enqueue": enqueue, "work": work}[ACTION](each)
