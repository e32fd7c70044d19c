"""Calls a task within its `soft_time_limit`, and finds the tasks whose limits a worker must check."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from asgiref.sync import iscoroutinefunction

from raftq.contrib.django.declared import UnknownTask, find_task, tasks_of
from raftq.contrib.django.options import Options
from raftq.jobs.core.task_options import Declaration
from raftq.jobs.core.time_limits import call_with_soft_limit


def call_within(seconds: float | None, task: Any, /, *args: Any, **kwargs: Any) -> object:
    """The caller awaits the result if it is awaitable."""
    if seconds is None:
        return task.call(*args, **kwargs)
    call = partial(task.func, *args, **kwargs)
    is_async = iscoroutinefunction(task.func)
    return call_with_soft_limit(call, seconds, name=task.module_path, is_async=is_async)


def tasks_on(queue_names: Sequence[str], alias: str, options: Options) -> list[Declaration]:
    """The tasks that are declared or scheduled for these queues, as far as a worker can know."""
    for path in options.tasks:
        with suppress(UnknownTask):  # The system checks report it.
            find_task(path)
    scheduled = {
        entry.task for entry in options.schedules.values() if entry.queue_name in queue_names
    }
    return [
        options.declaration(task)
        for task in tasks_of(alias)
        if task.queue_name in queue_names or task.module_path in scheduled
    ]
