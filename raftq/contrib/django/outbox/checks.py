"""System checks of the outbox's settings. They connect neither to the database nor to the cluster."""

from collections.abc import Iterator
from typing import Any, Final

from django import db
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from raftq.base.text.parsing import parse_duration
from raftq.contrib.django.options import BackendOptions
from raftq.contrib.django.outbox.databases import possible_outboxes, refusal_in, writable_databases

_WINDOW_SECONDS_MIN: Final = 600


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
