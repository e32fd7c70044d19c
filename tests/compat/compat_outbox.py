"""A Django project with an outbox in SQLite and its results in raftq, for every release from 0.6.0 on.

    python compat_outbox.py fill|check URL WALL_NS DIRECTORY

`fill` leaves a task that has succeeded, a row that was sent but not deleted, and a row that was never sent.
`check` finds the result of the first, and runs each of the others once.
"""

import json
import sys
from datetime import UTC, datetime
from pathlib import Path

import django
from compat_processes import clock_set_to
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task

ACTION, URL, WALL_NS, DIRECTORY = sys.argv[1:]
IDS = Path(DIRECTORY) / "ids.json"
OPTIONS = {
    "url": URL,
    "timeout": 60,
    "queue_prefix": "outbox-",
    "outbox": "default",
    "results": True,
    "queue_options": {"ordering": "key"},
    "tasks": {"__main__.double": {"key": "number-{number}"}},
}
settings.configure(
    INSTALLED_APPS=["raftq.contrib.django", "raftq.contrib.django.outbox"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{DIRECTORY}/db"}},
    TASKS={"default": {"BACKEND": "raftq.contrib.django.RaftqBackend", "OPTIONS": OPTIONS}},
)
django.setup()

rows = apps.get_model("raftq_outbox", "OutboxTask").objects
calls = []


@task
def double(number):
    calls.append(number)
    return {"double": 2 * number}


def fill():
    ids = [double.enqueue(1).id]
    call_command("raftq_worker", burst=True)
    with transaction.atomic():
        ids.append(double.enqueue(number=2).id)
        sent = rows.get()
    assert not rows.exists()
    sent.save()  # This is what a crash between the send and the deletion leaves.
    transaction.set_autocommit(False)  # Only workers send such a task.
    ids.append(double.enqueue(3).id)
    # The rows must be due by any clock that opens them.
    rows.update(relay_at=datetime.fromtimestamp(int(WALL_NS) / 1e9, UTC))
    transaction.commit()
    IDS.write_text(json.dumps(ids))


def check():
    ids = json.loads(IDS.read_text())
    assert rows.count() == 2
    statuses = [double.get_result(result_id).status for result_id in ids]
    assert statuses == ["SUCCESSFUL", "READY", "READY"], statuses
    call_command("raftq_worker", burst=True)
    assert calls == [2, 3], calls
    assert not rows.exists()
    values = [double.get_result(result_id).return_value for result_id in ids]
    assert values == [{"double": 2}, {"double": 4}, {"double": 6}], values


Path(DIRECTORY).mkdir(exist_ok=True)
call_command("migrate", verbosity=0)
with clock_set_to(int(WALL_NS)):
    {"fill": fill, "check": check}[ACTION]()
