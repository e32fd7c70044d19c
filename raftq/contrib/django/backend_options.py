"""Parses and validates the `OPTIONS` of a raftq backend in Django's `TASKS` setting.

Django's system checks examine `OPTIONS["tasks"]` and `OPTIONS["results"]`, and `OPTIONS["schedules"]` becomes the
worker's `Schedule` objects. `RaftqTask` adds raftq's options for one task, such as `key` and `delivery_limit`, to
Django's `@task(...)` decorator.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import Any, Self

import msgspec
from asgiref.sync import iscoroutinefunction
from django.conf import settings
from django.core import checks
from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.core.cache.backends.dummy import DummyCache
from django.core.cache.backends.filebased import FileBasedCache
from django.core.cache.backends.locmem import LocMemCache

from raftq.base.text.parsing import check_names, duration_us
from raftq.client.internal.setting_checks import read_queue_options
from raftq.contrib.django.api import InvalidTask, base, normalize_json
from raftq.contrib.django.declared import UnknownTask, find_task, import_tasks, imported_task
from raftq.errors import InvalidArgument
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.core.app_settings import DEDUP_SECONDS_MIN, Settings, with_keys
from raftq.jobs.core.task_options import DeclaredTask, TaskOptions, sent_options
from raftq.jobs.core.workload import TaskSchedule
from raftq.worker import Schedule
from raftq.worker.loading import signature_of

__all__ = ["RaftqTask", "TaskOptions", "declared_options"]


@dataclass(frozen=True, kw_only=True)
class RaftqTask(TaskOptions, base.Task):
    """Django's `Task` with raftq's options. Django passes it the arguments of `@task` that it does not know."""

    def __new__(cls, **given: Any) -> Self:
        """Refuse an unknown option with a `TypeError` that lists the valid names, unlike that of `__init__`."""
        if unknown := given.keys() - cls.__dataclass_fields__:
            known = ", ".join(each.name for each in fields(TaskOptions))
            raise TypeError(f"@task has no option {min(unknown)!r}; raftq adds {known}")
        return object.__new__(cls)


def declared_options(task: Any) -> dict[str, Any]:
    """Return the raftq options in a task's decorator. A task that was declared for another backend has none."""
    names = fields(TaskOptions) if isinstance(task, RaftqTask) else ()
    return {each.name: getattr(task, each.name) for each in names}


class ScheduleEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entry of `schedules`. None means the task's own value, or else the default."""

    task: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    queue_name: str | None = None
    priority: int | None = None
    key: Any = None
    cron: Any = None
    every: Any = None
    timezone: Any = None
    catch_up: Any = None

    def schedule(self, name: str, *, queue: str, body: bytes = b"", key: bytes | None = None) -> Schedule:
        """Build the `Schedule` for this entry. `cron` uses `TIME_ZONE` by default. Raises: InvalidArgument."""
        zone = self.timezone or (None if self.cron is None else settings.TIME_ZONE)
        more = {} if self.catch_up is None else {"catch_up": self.catch_up}
        return Schedule(name, queue=queue, body=body, key=key, cron=self.cron, every=self.every, timezone=zone, **more)


@dataclass(frozen=True, kw_only=True, repr=False)
class BackendOptions(Settings):
    """The options of one backend. `docs/tasks/django.md` describes them."""

    federation: bool = False
    cluster_options: dict[str, dict[str, Any]] | None = None
    imports: list[str] = field(default_factory=list)
    schedules: dict[str, ScheduleEntry] = field(default_factory=dict)
    tasks: dict[str, dict[str, Any]] = field(default_factory=dict)
    enqueue_on_commit: bool | None = None
    outbox: str | None = None
    results: str | bool | None = None
    """The alias of a cache, or True for the log of results."""

    @classmethod
    def read(cls, given: object) -> Self:
        """Validate the `OPTIONS` dict, and return it as options. Raises: InvalidArgument."""
        if not isinstance(given, Mapping):
            raise InvalidArgument(f"OPTIONS is a dict, not {type(given).__name__}")
        _check_schedule_names(given.get("schedules"))
        return super().read(with_keys(given))

    @property
    def is_federated(self) -> bool:
        return self.federation

    @property
    def results_cache(self) -> str | None:
        return self.results if isinstance(self.results, str) else None

    def check(self) -> None:
        if self.cluster_options and not self.federation:
            raise InvalidArgument('cluster_options needs "federation": True')
        if self.results is True and self.federation:
            raise InvalidArgument('a federation has no log of results; name a cache in "results"')
        super().check()
        if self.outbox is not None and (obstacle := outbox_obstacle(self)):
            raise InvalidArgument(obstacle)
        for path, each in self.tasks.items():
            try:
                TaskOptions.read(each)
            except InvalidArgument as error:
                raise InvalidArgument(f"tasks[{path!r}]: {error}") from None

    def declaration(self, task: Any) -> DeclaredTask:
        """Return the task with its options, of which the settings override the declared. Raises: InvalidArgument."""
        path = task.module_path
        known = self._last_read.get(path)
        if known is None or known[0] is not task:
            declaration = DeclaredTask(
                name=path,
                function=task.func,
                queue_name=task.queue_name,
                options=TaskOptions.read(declared_options(task) | self.tasks.get(path, {})),
                is_async=iscoroutinefunction(task.func),
                priority=int(task.priority),
                takes_context=task.takes_context,
            )
            known = self._last_read[path] = task, declaration
        return known[1]

    @cached_property
    def _last_read(self) -> dict[str, tuple[Any, DeclaredTask]]:
        """A cache: for each path, the latest copy of its task (`using` makes copies), and its declaration."""
        return {}

    def of(self, task: Any) -> TaskOptions:
        """Return a task's effective options. Raises: InvalidArgument."""
        return self.declaration(task).options

    def of_call(self, call: Call) -> TaskOptions:
        """Return the options of a call's task, without importing the task. Raises: InvalidArgument."""
        if (task := imported_task(call.task)) is not None:
            return self.of(task)
        return TaskOptions.read(sent_options(call) | self.tasks.get(call.task, {}))


def outbox_obstacle(options: BackendOptions) -> str | None:
    """Return why the settings rule out an outbox, such as that a queue would not drop a task that is sent twice."""
    if options.enqueue_on_commit is False:
        return 'an outbox sends tasks at the commit; remove "enqueue_on_commit"'
    for given in (options.queue_options, *options.queues.values()):
        window = given.get("dedup_window", DEDUP_SECONDS_MIN)
        if not window or not duration_us(window, "dedup_window"):
            return 'an outbox needs a dedup_window on every queue, such as "2h"'
        if given.get("prefer") == "availability":
            return 'an outbox needs "prefer": "order", because another cluster would store a task again'
    return None


def _check_schedule_names(schedules: object) -> None:
    """Refuse an unknown field in a schedule, and list the valid names, which `msgspec` would not."""
    for name, entry in schedules.items() if isinstance(schedules, Mapping) else ():
        try:
            check_names(entry if isinstance(entry, Mapping) else {}, ScheduleEntry)
        except InvalidArgument as error:
            raise InvalidArgument(f"schedules[{name!r}]: {error}") from None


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


def read_schedules(alias: str, options: BackendOptions) -> list[TaskSchedule]:
    """Build the backend's schedules, and refuse one whose every run would fail. Raises: InvalidArgument."""
    found = []
    for name, entry in options.schedules.items():
        try:
            task = find_task(entry.task).using(backend=alias, queue_name=entry.queue_name, priority=entry.priority)
            args, kwargs = normalize_json(entry.args), normalize_json(entry.kwargs)
            signature_of(task.func, follow_wrapped=False).bind(*[None] * task.takes_context, *args, **kwargs)
            template = options.of(task).key if entry.key is None else entry.key
            key = options.declaration(task).key(template, args, kwargs)
        except (InvalidArgument, UnknownTask, InvalidTask, TypeError, ValueError) as error:
            raise InvalidArgument(f"schedule {name!r}: {error}") from None
        body = encode(Call(task=entry.task, args=args, kwargs=kwargs, priority=int(task.priority)))
        schedule = entry.schedule(name, queue=options.queue(task.queue_name), body=body, key=key)
        if "dedup_window" in (given := options.given_for(task.queue_name)):
            _check_window(schedule, given["dedup_window"])
        schedule.application, schedule.task = options.queue_prefix, entry.task
        found.append(TaskSchedule(task.module_path, task.queue_name, int(task.priority), schedule))
    return found


def _check_window(schedule: Schedule, window: object) -> None:
    """Refuse a dedup window that is too short. The worker would too, but only after creating the queue."""
    seconds: Any = read_queue_options({"dedup_window": window})["dedup_window"]
    if (seconds or 0) < schedule.min_dedup_window:
        raise InvalidArgument(
            f"schedule {schedule.name!r} needs a dedup_window of at least "
            f"{schedule.min_dedup_window} s; remove the one in its queue's options, or lower catch_up"
        )
