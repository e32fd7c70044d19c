"""The queries on the transactional outbox's table, for Django's `enqueue` and the workers' relay.

They name their database, because a router could choose a replica or another transaction. They send
no model signals, because a receiver that enqueues a task for every change would never end.
"""

import os
from collections.abc import Iterator
from datetime import timedelta
from functools import cache, partial
from typing import Any, Final, NamedTuple

from django import db
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db.models import Count, F, Min, Q
from django.db.models.functions import Now
from django.utils import timezone

from raftq.contrib.django.enqueueing import OutgoingTask
from raftq.errors import MessageTooLarge
from raftq.jobs.calls.format import MalformedTask

APP: Final = "raftq.contrib.django.outbox"

UNSENDABLE: Final = (MalformedTask, MessageTooLarge)
"""A row with one of these errors does not hold up its key."""

_ERROR_CHARACTERS_MAX: Final = 1_000

_with_table: Final[set[tuple[str, str]]] = set()
"""The databases in which the table has been seen, by alias and `NAME`. A test runner changes the latter."""


class OutboxBacklog(NamedTuple):
    """The number of one backend's rows, and the age of the oldest."""

    rows: int
    oldest_seconds: float


class OutboxRows:
    """The rows of one backend, through the calling thread's connection.

    Raises: ImproperlyConfigured. The methods raise the database's errors.
    """

    def __init__(self, backend: str, database: str) -> None:
        named = f"TASKS[{backend!r}]['OPTIONS']['outbox']"
        if not apps.is_installed(APP):
            raise ImproperlyConfigured(f"{named} needs {APP!r} in INSTALLED_APPS")
        if database not in db.connections:
            raise ImproperlyConfigured(f"{named} is {database!r}, which DATABASES does not have")
        self.model = apps.get_model("raftq_outbox", "OutboxTask")
        self._backend = backend
        self.database = database
        _reconnect_after_forks(database)

    @property
    def connection(self) -> Any:
        return db.connections[self.database]

    def has_table(self) -> bool:
        """Whether the table has been migrated. A query that failed would break the caller's transaction."""
        identity = self.database, str(self.connection.settings_dict["NAME"])
        if identity not in _with_table and "raftq_outbox" in self.connection.introspection.table_names():
            _with_table.add(identity)
        return identity in _with_table

    def require_writable(self) -> None:
        """Raise on a replica. Its rows may have been sent long ago, and nothing could delete them."""
        self.delete("")

    def _all(self) -> Any:
        return self.model.objects.using(self.database).filter(backend=self._backend)

    def insert(self, outgoing: OutgoingTask, *, relay_after_seconds: float) -> None:
        row = self.model(
            task_id=outgoing.call.id,
            task_path=outgoing.call.task,
            backend=self._backend,
            queue_name=outgoing.result.task.queue_name,
            key=outgoing.key,
            body=outgoing.body_for_outbox(),
            created_at=outgoing.result.enqueued_at,
            relay_at=Now() + timedelta(seconds=relay_after_seconds),
        )
        self._all().bulk_create([row])

    def exists(self, task_id: str) -> bool:
        return bool(self._all().filter(task_id=task_id).exists())

    def has_key(self, queue_name: str, key: bytes) -> bool:
        return bool(self._all().filter(queue_name=queue_name, key=key).exists())

    def find(self, task_id: object) -> Any:
        """Return a task's row, or None. The id may come from a URL, and databases raise for characters like NUL."""
        if not str(task_id).isalnum():
            return None
        return self._all().filter(task_id=task_id).first()

    def first_before(self, row: Any) -> Any:
        """Return the oldest earlier row with this row's key, or None. Its `is_due` says if a relay may send it."""
        earlier = self._with_key_of(row).filter(id__lt=row.id)
        for error in UNSENDABLE:
            earlier = earlier.exclude(error__startswith=f"{error.__name__}:")
        return earlier.annotate(is_due=Q(relay_at__lte=Now())).order_by("id").first()

    def postpone_key(self, row: Any, *, seconds: float) -> None:
        """Postpone a row and the later ones of its key, so that they do not fill each batch of the relay."""
        waiting = self._with_key_of(row).filter(id__gte=row.id, relay_at__lte=Now())
        waiting.update(relay_at=Now() + timedelta(seconds=seconds))

    def _with_key_of(self, row: Any) -> Any:
        return self._all().filter(queue_name=row.queue_name, key=bytes(row.key))

    def delete(self, task_id: str) -> bool:
        """Delete a task's row. Return False if another process has deleted it."""
        with self.connection.cursor() as cursor:
            cursor.execute("DELETE FROM raftq_outbox WHERE task_id = %s", [task_id])
            return bool(cursor.rowcount)

    def leave_to_relay(self, task_id: str, error: Exception) -> None:
        self._all().filter(task_id=task_id).update(relay_at=Now(), error=_storable(error))

    def note_error(self, task_id: str, error: Exception) -> None:
        self._all().filter(task_id=task_id).update(error=_storable(error))

    def refuse(self, task_id: str, error: Exception, *, relay_after_seconds: float) -> None:
        self._all().filter(task_id=task_id).update(
            relay_at=Now() + timedelta(seconds=relay_after_seconds), refusals=F("refusals") + 1, error=_storable(error)
        )

    def due_queues(self) -> list[str]:
        """Return the queues that have due rows, by one index seek each. `DISTINCT` would read the whole backlog."""
        due = self._all().filter(relay_at__lte=Now()).order_by("queue_name", "relay_at")
        names = due.values_list("queue_name", flat=True)
        found = []
        name = names.first()
        while name is not None:
            found.append(name)
            name = names.filter(queue_name__gt=name).first()
        return found

    def due(self, queue_name: str, *, limit: int) -> list[Any]:
        """The rows that have been due longest. No position is kept: rows commit in any order."""
        due = self._all().filter(queue_name=queue_name, relay_at__lte=Now())
        return list(due.order_by("relay_at", "id")[:limit])

    def bodies(self, queue_name: str) -> Iterator[bytes]:
        """Return the encoded task calls of all rows of a queue, also of those that are not due."""
        rows = self._all().filter(queue_name=queue_name)
        return map(bytes, rows.values_list("body", flat=True).iterator())

    def neglected_backends(self, *, overdue_seconds: float) -> list[str]:
        """The other backends in the table that have a row which has been due for this long."""
        others = self.model.objects.using(self.database).exclude(backend=self._backend)
        overdue = others.filter(relay_at__lte=Now() - timedelta(seconds=overdue_seconds))
        return list(overdue.values_list("backend", flat=True).distinct())

    def backlog(self) -> OutboxBacklog:
        totals = self._all().aggregate(rows=Count("id"), oldest=Min("created_at"))
        if not totals["rows"]:
            return OutboxBacklog(rows=0, oldest_seconds=0.0)
        age = timezone.now() - totals["oldest"]
        return OutboxBacklog(rows=totals["rows"], oldest_seconds=age.total_seconds())


_inherited: Final[list[object]] = []
"""Freeing an inherited connection could end the parent's session, so these are kept."""


@cache
def _reconnect_after_forks(database: str) -> None:
    """Make forked children drop the database connection that they inherit.

    An `enqueue` at import opens a connection, which a preloading server's workers would share.
    They would then commit each other's transactions.
    """
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=partial(_drop_inherited_connection, database))


def _drop_inherited_connection(database: str) -> None:
    for connection in db.connections.all(initialized_only=True):
        if connection.alias != database or connection.connection is None:
            continue
        is_in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
        if connection.autocommit and not is_in_memory:
            _inherited.append(connection.connection)
            connection.connection = None


def _storable(error: Exception) -> str:
    """Describe an error in ASCII. Databases refuse NUL and lone surrogates, and the row would not be postponed."""
    text = f"{type(error).__name__}: {error}"[:_ERROR_CHARACTERS_MAX]
    return text.encode("unicode_escape").decode()
