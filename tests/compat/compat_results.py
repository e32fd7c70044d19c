"""A Django project that keeps results in a directory, for every release from 0.5.0 on.

    python compat_results.py fill|check URL WALL_NS DIRECTORY

`fill` leaves a task that has succeeded, one that has failed, one that waits and a duplicate of that.
`check` finds their results as `fill` saw them, and runs the one that waits.
"""

import json
import os
import signal
import sys
from pathlib import Path

import django
from compat_processes import clock_set_to
from compat_tracebacks import relative_tracebacks
from django.conf import settings
from django.core.cache.backends.filebased import FileBasedCache
from django.core.management import call_command

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task


class LastingCache(FileBasedCache):
    """Its entries never expire, so that frozen results can be read in any year."""

    def get_backend_timeout(self, *_):
        return None


ACTION, URL, WALL_NS, DIRECTORY = sys.argv[1:]
SEEN = Path(DIRECTORY) / "seen.json"
OPTIONS = {
    "url": URL,
    "timeout": 60,
    "queue_prefix": "results-",
    "results": "default",
    "tasks": {"__main__.add": {"dedup_id": "{first}"}, "__main__.fail": {"delivery_limit": 2, "backoff": 0.01}},
}
settings.configure(
    INSTALLED_APPS=["raftq.contrib.django"],
    CACHES={"default": {"BACKEND": "__main__.LastingCache", "LOCATION": f"{DIRECTORY}/cache"}},
    TASKS={"default": {"BACKEND": "raftq.contrib.django.RaftqBackend", "OPTIONS": OPTIONS}},
)
django.setup()


def stop_the_worker():
    os.kill(os.getpid(), signal.SIGTERM)


@task
def add(first, second):
    stop_the_worker()
    return {"sum": first + second}


@task(takes_context=True)
def fail(context):
    if context.attempt == 2:
        stop_the_worker()
    raise ValueError(f"attempt {context.attempt}")


def described(declared, result_id):
    result = declared.get_result(result_id)
    times = (result.enqueued_at, result.started_at, result.last_attempted_at, result.finished_at)
    return {
        "id": result.id,
        "status": str(result.status),
        "arguments": [result.args, result.kwargs],
        "value": result.return_value if result.status == "SUCCESSFUL" else None,
        "errors": [each.traceback.splitlines()[-1] for each in result.errors],
        "workers": result.worker_ids,
        "times": [each and each.isoformat() for each in times],
    }


TASKS = {"succeeded": add, "failed": fail, "waiting": add, "duplicate": add}


def fill():
    ids = {"succeeded": add.enqueue(1, second=2).id}
    call_command("raftq_worker")
    ids["failed"] = fail.enqueue().id
    call_command("raftq_worker")
    ids["waiting"] = add.enqueue(3, second=4).id
    ids["duplicate"] = add.enqueue(3, second=40).id
    SEEN.write_text(json.dumps({name: described(TASKS[name], ids[name]) for name in TASKS}))


def check():
    seen = json.loads(SEEN.read_text())
    found = {name: described(TASKS[name], seen[name]["id"]) for name in TASKS}
    assert found == seen, found
    statuses = [each["status"] for each in found.values()]
    assert statuses == ["SUCCESSFUL", "FAILED", "READY", "READY"], statuses
    assert found["succeeded"]["value"] == {"sum": 3}
    assert found["failed"]["errors"] == ["ValueError: attempt 1", "ValueError: attempt 2"]
    call_command("raftq_worker")
    for name in ("waiting", "duplicate"):
        assert described(add, seen[name]["id"])["value"] == {"sum": 7}, name


with clock_set_to(int(WALL_NS)), relative_tracebacks():
    {"fill": fill, "check": check}[ACTION]()
