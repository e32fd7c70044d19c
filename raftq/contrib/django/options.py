"""Reads the `OPTIONS` of a backend in `TASKS`."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import Any, Final, Self

import msgspec
from django.conf import settings

from raftq.client.api import ClientOptions
from raftq.client.options import check_names, duration_us, read_queue_options
from raftq.client.ports import SECOND_US
from raftq.contrib.django.declared import imported_task
from raftq.contrib.django.messages import Call
from raftq.contrib.django.task_options import WORKER_OPTIONS, TaskOptions, declared_options
from raftq.errors import InvalidArgument
from raftq.queue_options import KEY_OPTIONS
from raftq.wire.control import check_queue_name
from raftq.worker import Schedule

_CLIENT_OPTIONS: Final = tuple(
    name for name in ClientOptions.__annotations__ if name not in {"outside", "dead_letter_queue"}
)
"""A client's `dead_letter_queue` would take the tasks of a queue that has yet to be created."""

FEDERATED_QUEUE_OPTIONS: Final = ("clusters", "prefer")

_PRIORITIES: Final = 10
_DEDUP_SECONDS_MIN: Final = 86_400
"""Every queue gets a window, for the schedules that are added after it has been created."""


class Recurring(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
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

    def schedule(
        self, name: str, *, queue: str, body: bytes = b"", key: bytes | None = None
    ) -> Schedule:
        """Raises: InvalidArgument."""
        zone = self.timezone or (None if self.cron is None else settings.TIME_ZONE)
        more = {} if self.catch_up is None else {"catch_up": self.catch_up}
        return Schedule(
            name,
            queue=queue,
            body=body,
            key=key,
            cron=self.cron,
            every=self.every,
            timezone=zone,
            **more,
        )


@dataclass(frozen=True, kw_only=True, repr=False)
class Options:
    """The options of one backend. `docs/guide/django.md` describes them."""

    url: str | None = None
    federation: bool = False
    cluster_options: dict[str, dict[str, Any]] | None = None
    queue_prefix: str = ""
    queue_options: dict[str, Any] = field(default_factory=dict)
    queues: dict[str, dict[str, Any]] = field(default_factory=dict)
    imports: list[str] = field(default_factory=list)
    schedules: dict[str, Recurring] = field(default_factory=dict)
    tasks: dict[str, dict[str, Any]] = field(default_factory=dict)
    enqueue_on_commit: bool | None = None
    outbox: str | None = None
    unknown_task_timeout: float = 3_600.0
    results: str | None = None
    results_ttl: float = 86_400.0
    client: dict[str, Any] = field(default_factory=dict)
    """The options that go to the client as they are."""

    @classmethod
    def read(cls, given: Mapping[str, Any]) -> Self:
        """Raises: InvalidArgument."""
        if not isinstance(given, Mapping):
            raise InvalidArgument(f"OPTIONS is a dict, not {type(given).__name__}")
        own = [each.name for each in fields(cls) if each.name != "client"]
        for name in given:
            if name not in (known := (*own, *_CLIENT_OPTIONS)):
                raise InvalidArgument(
                    f"there is no option {name!r}; choose from {', '.join(known)}"
                )
        values = {name: given[name] for name in own if name in given}
        values["client"] = {name: given[name] for name in _CLIENT_OPTIONS if name in given}
        for name in values.keys() & {"unknown_task_timeout", "results_ttl"}:
            values[name] = duration_us(values[name], name) / SECOND_US
        _check_schedule_names(values.get("schedules"))
        try:
            options = msgspec.convert(values, cls)
        except msgspec.ValidationError as error:
            raise InvalidArgument(str(error)) from None
        if options.cluster_options and not options.federation:
            raise InvalidArgument('cluster_options needs "federation": True')
        skipped = FEDERATED_QUEUE_OPTIONS if options.federation else ()
        for each in (options.queue_options, *options.queues.values()):
            read_queue_options({name: each[name] for name in each if name not in skipped})
        if options.outbox is not None:
            _check_outbox(options)
        if not options.results_ttl:
            raise InvalidArgument("results_ttl is above 0 seconds")
        for path, each in options.tasks.items():
            try:
                TaskOptions.read(each)
            except InvalidArgument as error:
                raise InvalidArgument(f"tasks[{path!r}]: {error}") from None
        return options

    def of(self, task: Any) -> TaskOptions:
        """The settings replace what a task declares. Raises: InvalidArgument."""
        path = task.module_path
        known = self._last_read.get(path)
        if known is None or known[0] is not task:
            options = TaskOptions.read(declared_options(task) | self.tasks.get(path, {}))
            known = self._last_read[path] = task, options
        return known[1]

    @cached_property
    def _last_read(self) -> dict[str, tuple[Any, TaskOptions]]:
        """For each path, the latest variant of its task, and that one's options."""
        return {}

    def of_call(self, call: Call) -> TaskOptions:
        """Like `of`, and it imports nothing. Raises: InvalidArgument."""
        if (task := imported_task(call.task)) is not None:
            return self.of(task)
        sent = {name: (call.options or {}).get(name) for name in WORKER_OPTIONS}
        return TaskOptions.read(sent | self.tasks.get(call.task, {}))

    def queue(self, queue_name: str) -> str:
        """The cluster's name for one of Django's queues. Raises: InvalidQueueName."""
        is_text = isinstance(queue_name, str) and queue_name
        return check_queue_name(self.queue_prefix + queue_name if is_text else queue_name)

    def given_for(self, queue_name: str) -> dict[str, Any]:
        """The options that the settings give one of Django's queues."""
        return self.queue_options | self.queues.get(queue_name, {})

    def new_queue(self, queue_name: str) -> dict[str, Any]:
        """The options to create one of Django's queues with. Raises: InvalidArgument.

        The window fits every schedule, since finding out which use this queue would import tasks.
        """
        queue = self.queue(queue_name)
        schedules = (each.schedule(name, queue=queue) for name, each in self.schedules.items())
        window = max([_DEDUP_SECONDS_MIN, *(each.min_dedup_window for each in schedules)])
        given = self.given_for(queue_name)
        levels = 1 if _rules_out_priorities(given) else _PRIORITIES
        return {"priorities": levels, "dedup_window": window, **given}


def _check_outbox(options: Options) -> None:
    """The outbox can send a task twice, so each queue must drop the second."""
    if options.enqueue_on_commit is False:
        raise InvalidArgument('an outbox sends tasks at the commit; remove "enqueue_on_commit"')
    for given in (options.queue_options, *options.queues.values()):
        window = given.get("dedup_window", _DEDUP_SECONDS_MIN)
        if not window or not duration_us(window, "dedup_window"):
            raise InvalidArgument('an outbox needs a dedup_window on every queue, such as "2h"')
        if given.get("prefer") == "availability":
            raise InvalidArgument(
                'an outbox needs "prefer": "order", because another cluster would store a task again'
            )


def _check_schedule_names(schedules: object) -> None:
    """`msgspec` refuses the wrong types, but would not list the valid names."""
    for name, entry in schedules.items() if isinstance(schedules, Mapping) else ():
        try:
            check_names(entry if isinstance(entry, Mapping) else {}, Recurring)
        except InvalidArgument as error:
            raise InvalidArgument(f"schedules[{name!r}]: {error}") from None


def _rules_out_priorities(options: Mapping[str, Any]) -> bool:
    is_sqs, is_by_time = options.get("semantics") == "sqs", options.get("ordering") == "timestamp"
    return is_sqs or is_by_time or any(map(options.get, KEY_OPTIONS))
