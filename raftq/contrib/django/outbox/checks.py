"""System checks of `OPTIONS["outbox"]`. They connect neither to the database nor to the cluster."""

from collections.abc import Iterator
from typing import Any, Final

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import router

from raftq.base.text.parsing import parse_duration
from raftq.contrib.django.options import BackendOptions
from raftq.contrib.django.outbox.rows import OutboxRows

_WINDOW_SECONDS_MIN: Final = 600


def check_outbox(alias: str, options: BackendOptions, where: str) -> Iterator[Any]:
    if options.outbox is None:
        return
    try:
        rows = OutboxRows(alias, options.outbox)
    except ImproperlyConfigured as error:
        yield checks.Error(str(error), obj=where, id="raftq.E010")
        return
    if not router.allow_migrate_model(options.outbox, rows.model):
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
