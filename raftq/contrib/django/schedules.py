"""Turns a Django backend's `OPTIONS["schedules"]` into the worker's `Schedule` objects, which enqueue tasks."""

from typing import Any

from raftq.client.internal.settings import read_queue_options
from raftq.contrib.django.api import InvalidTask, normalize_json
from raftq.contrib.django.declared import UnknownTask, find_task
from raftq.contrib.django.options import BackendOptions
from raftq.errors import InvalidArgument
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.core.workload import TaskSchedule
from raftq.worker import Schedule
from raftq.worker.loading import signature_of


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
