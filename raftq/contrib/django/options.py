"""Parses and validates the `OPTIONS` of a raftq backend in Django's `TASKS` setting."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Self

import msgspec
from asgiref.sync import iscoroutinefunction
from django.conf import settings

from raftq.base.text.parsing import check_names, duration_us
from raftq.contrib.django.declared import imported_task
from raftq.contrib.django.task_options import declared_options
from raftq.errors import InvalidArgument
from raftq.jobs.calls.format import Call
from raftq.jobs.core.settings import DEDUP_SECONDS_MIN, Settings, with_keys
from raftq.jobs.core.task_options import DeclaredTask, TaskOptions, sent_options
from raftq.worker import Schedule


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
    def log(self) -> logging.Logger:
        return logging.getLogger("raftq.django")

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
