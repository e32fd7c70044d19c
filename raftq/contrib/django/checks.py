"""System checks of the options for tasks and results, and what a worker checks in its queues."""

from collections.abc import Iterator
from typing import Any

from django.core import checks
from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.core.cache.backends.dummy import DummyCache
from django.core.cache.backends.filebased import FileBasedCache
from django.core.cache.backends.locmem import LocMemCache

from raftq.client.administration.existing import differences
from raftq.client.options import read_queue_options
from raftq.client.results import QueueSummary
from raftq.contrib.django.api import InvalidTask
from raftq.contrib.django.declared import UnknownTask, find_task, import_tasks, tasks_of
from raftq.contrib.django.options import FEDERATED_QUEUE_OPTIONS, Options
from raftq.contrib.django.queues import keyed_queues
from raftq.contrib.django.task_options import check_templates
from raftq.errors import InvalidArgument
from raftq.queue_options import KEY_OPTIONS, OPTIONS


def check_tasks(options: Options, where: str) -> Iterator[Any]:
    for path in options.tasks:
        try:
            import_tasks(options.imports)
            if (task := find_task(path)).module_path != path:
                raise UnknownTask(f"{path!r} has no effect; name it {task.module_path!r}")
            check_templates(options.of(task), task)
        except UnknownTask as error:
            yield checks.Warning(f'OPTIONS["tasks"]: {error}', obj=where, id="raftq.W004")
        except (InvalidArgument, InvalidTask) as error:
            yield checks.Error(f'OPTIONS["tasks"][{path!r}]: {error}', obj=where, id="raftq.E005")


def check_results(options: Options, where: str) -> Iterator[Any]:
    if options.results is None:
        return
    named = f'OPTIONS["results"] names the cache {options.results!r}'
    if options.results not in caches.settings:
        yield checks.Error(f"{named}, which CACHES does not have", obj=where, id="raftq.E004")
    elif isinstance(caches[options.results], LocMemCache | DummyCache):
        yield checks.Warning(
            f"{named}, which is local to a process, so no other sees a worker's results",
            hint="Use a shared cache, such as Redis, Memcached or the database.",
            obj=where,
            id="raftq.W003",
        )


def cache_problems(name: str | None) -> Iterator[str]:
    """What only a busy site notices about its cache for results."""
    if name in caches.settings and isinstance(caches[name], DatabaseCache | FileBasedCache):
        given = caches.settings[name]
        if "max_entries" not in given and "MAX_ENTRIES" not in given.get("OPTIONS", {}):
            yield "evicts results after about 150 tasks; raise MAX_ENTRIES in its OPTIONS"


def queue_problems(alias: str, options: Options, name: str, queue: QueueSummary) -> Iterator[str]:
    """What the project asks of one of its queues and does not get."""
    given = options.given_for(name)
    shared = {each: given.pop(each) for each in FEDERATED_QUEUE_OPTIONS if each in given}
    found = list(differences(queue, read_queue_options(given)))
    for option, wanted in shared.items():
        if wanted and sorted(present := getattr(queue, option)) != sorted(wanted):
            found.append(f"{option} is {present!r}, not {wanted!r}")
    if found:
        yield (
            f"differs from the settings: {'; '.join(found)}. They apply only to a new queue; "
            f"change this one with `raftq queue update {queue.name}`"
        )
    uses_keys = queue.config.get("ordering") == "key" or any(map(queue.config.get, KEY_OPTIONS))
    if not uses_keys and name in keyed_queues(alias, options):
        yield (
            "is not ordered by key, so two workers can run tasks with one key at once; use a new "
            'queue with "ordering": "key"'
        )
    limit = queue.config.get("delivery_limit", OPTIONS["delivery_limit"].default)
    for task in (each for each in tasks_of(alias) if each.queue_name == name):
        own, path = options.of(task), task.module_path
        if 0 < limit < (own.delivery_limit or 0):
            yield f"has a delivery_limit of {limit}, so {path} cannot have its {own.delivery_limit}"
        if own.dedup_id and not queue.config.get("dedup_window_us"):
            yield f"has no dedup_window, so it refuses {path}, which has a dedup_id"
