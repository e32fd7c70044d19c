"""Finds the databases that have the outbox's table, and chooses the one that stores a task."""

from collections.abc import Sequence
from typing import Any

from django import db
from django.apps import apps

from raftq.contrib.django.options import BackendOptions, outbox_obstacle
from raftq.contrib.django.outbox.rows import APP, OutboxRows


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
