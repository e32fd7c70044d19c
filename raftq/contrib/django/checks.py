"""Django system checks for the task backend's `OPTIONS["tasks"]` and `OPTIONS["results"]`."""

from collections.abc import Iterator
from typing import Any

from django.core import checks
from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.core.cache.backends.dummy import DummyCache
from django.core.cache.backends.filebased import FileBasedCache
from django.core.cache.backends.locmem import LocMemCache

from raftq.contrib.django.api import InvalidTask
from raftq.contrib.django.declared import UnknownTask, find_task, import_tasks
from raftq.contrib.django.options import BackendOptions
from raftq.errors import InvalidArgument


def check_tasks(options: BackendOptions, where: str) -> Iterator[Any]:
    for path in options.tasks:
        try:
            import_tasks(options.imports)
            if (task := find_task(path)).module_path != path:
                raise UnknownTask(f"{path!r} has no effect; name it {task.module_path!r}")
            options.declaration(task).check_templates()
        except UnknownTask as error:
            yield checks.Warning(f'OPTIONS["tasks"]: {error}', obj=where, id="raftq.W004")
        except (InvalidArgument, InvalidTask) as error:
            yield checks.Error(f'OPTIONS["tasks"][{path!r}]: {error}', obj=where, id="raftq.E005")


def check_results(options: BackendOptions, where: str) -> Iterator[Any]:
    cache = options.results_cache
    if cache is None:
        return
    named = f'OPTIONS["results"] names the cache {cache!r}'
    if cache not in caches.settings:
        yield checks.Error(f"{named}, which CACHES does not have", obj=where, id="raftq.E004")
    elif problem := cache_problem(cache):
        yield checks.Warning(f"{named}, which {problem}", obj=where, id="raftq.W003")


def cache_problem(name: str | None) -> str | None:
    """Return why a cache would lose results, and what to do."""
    if name not in caches.settings:
        return None
    if isinstance(caches[name], (LocMemCache, DummyCache)):
        return 'is local to a process, so no other sees its results; set "results" to True, or use a shared cache'
    given = caches.settings[name]
    has_limit = "max_entries" in given or "MAX_ENTRIES" in given.get("OPTIONS", {})
    if isinstance(caches[name], (DatabaseCache, FileBasedCache)) and not has_limit:
        return "evicts results after about 100 tasks; set MAX_ENTRIES in its OPTIONS"
    return None
