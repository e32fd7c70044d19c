"""Accesses the transactional outbox's table, for Django's `enqueue` and `get_result` and the workers' relay.

The queries name their database, because a router could choose a replica or another transaction. They send no model
signals, because a receiver that enqueues a task for every change would never end.

`outbox_of` chooses the database that stores a task, among those that have the table. The system checks of these
settings connect neither to the database nor to the cluster.
"""

import os
from collections.abc import Iterator, Sequence
from datetime import timedelta
from functools import cache, partial
from typing import Any, Final, NamedTuple

from django import db
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db.models import Count, F, Min, Q
from django.db.models.functions import Now
from django.utils import timezone

from raftq.base.text.parsing import parse_duration
from raftq.contrib.django.backend_options import BackendOptions, outbox_obstacle
from raftq.contrib.django.backend_queues import opened
from raftq.contrib.django.enqueueing import OutgoingTask
from raftq.contrib.django.task_records import TaskRecord, ready_record, to_seconds
from raftq.errors import MessageTooLarge
from raftq.jobs.calls.format import MalformedTask, decode

APP: Final = "raftq.contrib.django.outbox"

UNSENDABLE: Final = (MalformedTask, MessageTooLarge)
"""A row with one of these errors does not hold up its key."""

_ERROR_CHARACTERS_MAX: Final = 1_000

_with_table: Final[set[tuple[str, str]]] = set()
"""The databases in which the table has been seen, by alias and `NAME`. A test runner changes the latter."""

_WINDOW_SECONDS_MIN: Final = 600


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


def possible_outboxes(alias: str, options: BackendOptions) -> list[OutboxRows]:
    """Return the backend's rows in each database where the settings allow the table. It does not connect.

    The first is that of `OPTIONS["outbox"]`, or else that of the default database.

    Raises: ImproperlyConfigured.
    """
    named = [] if options.outbox is None else [OutboxRows(alias, options.outbox)]
    if not apps.is_installed(APP) or outbox_obstacle(options):
        return named
    model = apps.get_model("raftq_outbox", "OutboxTask")
    others = [name for name in writable_databases() if name != options.outbox]
    return [*named, *(OutboxRows(alias, name) for name in others if db.router.allow_migrate_model(name, model))]


def writable_databases() -> list[str]:
    """Return the aliases of the databases, the default first, without those that are empty or marked as replicas."""
    names = [
        name
        for name, settings in db.connections.settings.items()
        if settings["ENGINE"] != "django.db.backends.dummy" and settings["TEST"]["MIRROR"] is None
    ]
    return sorted(names, key=lambda name: name != db.DEFAULT_DB_ALIAS)


def outbox_of(transactions: Sequence[Any], outboxes: Sequence[OutboxRows]) -> OutboxRows | None:
    """Return the first outbox whose table is in one of these open transactions."""
    return next((rows for rows in outboxes if rows.connection in transactions and rows.has_table()), None)


def refusal_in(databases: Sequence[str], alias: str, options: BackendOptions) -> str:
    """Say why `enqueue` refuses a task in a transaction of these databases, and what to do."""
    remedy = f'Run `manage.py migrate --database {databases[0]}`, with routers that allow the app "raftq_outbox" there'
    if not apps.is_installed(APP):
        remedy = f'Add "{APP}" to INSTALLED_APPS, and run `manage.py migrate`'
    if obstacle := outbox_obstacle(options):
        remedy = f"Change the settings ({obstacle})"
    return (
        f"enqueue refuses a task inside a transaction of the database {' or '.join(map(repr, databases))}, which has "
        f"no outbox: the task could run before the commit, or after a rollback. {remedy}. Or set "
        f'TASKS[{alias!r}]["OPTIONS"]["enqueue_on_commit"]: True sends after the commit, where a crash can lose the '
        "task, and False sends at once"
    )


def check_outbox(alias: str, options: BackendOptions, where: str) -> Iterator[Any]:
    try:
        outboxes = possible_outboxes(alias, options)
    except ImproperlyConfigured as error:
        yield checks.Error(str(error), obj=where, id="raftq.E010")
        return
    covered = {rows.database for rows in outboxes}
    uncovered = [name for name in writable_databases() if name not in covered]
    if uncovered and options.enqueue_on_commit is None:
        # Not an error: a project that enqueues only after its commits is right, and its workers must start.
        yield checks.Warning(refusal_in(uncovered, alias, options), obj=where, id="raftq.W012")
    if not outboxes:
        return
    if options.outbox is not None and not db.router.allow_migrate_model(options.outbox, outboxes[0].model):
        yield checks.Warning(
            f"a router keeps the outbox's table out of the database {options.outbox!r}",
            hint='Let its allow_migrate accept the app "raftq_outbox" there.',
            obj=where,
            id="raftq.W010",
        )
    for given in (options.queue_options, *options.queues.values()):
        window = given.get("dedup_window")
        if window and parse_duration(window, "dedup_window") < _WINDOW_SECONDS_MIN:
            yield checks.Warning(
                f"a dedup_window of {window!r} can end before a worker relays a task that a "
                "crashed process has already sent, and that task then runs twice",
                hint='Use "2h", or at least "10m".',
                obj=where,
                id="raftq.W011",
            )


def record_of_row(row: Any, options: BackendOptions) -> TaskRecord:
    call = decode(opened(options, bytes(row.body)))
    return ready_record(row.task_id, call, queue_name=row.queue_name, enqueued_at=to_seconds(row.created_at))
