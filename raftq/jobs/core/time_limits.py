"""Enforces the time limits that an application declares, or refuses the task, for `Jobs` and Django.

A plain function can be interrupted only on the main thread, and stopped only with its process. A worker that can
do neither would count the task as failed, and retry it while it still runs.
"""

import inspect
from collections.abc import Callable, Iterable
from typing import Final

from raftq.base.text.parsing import parse_duration
from raftq.errors import InvalidArgument
from raftq.jobs.core.app_settings import Settings
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.core.workload import Workload
from raftq.worker.soft_limits import SoftLimit, can_interrupt_here

_NEEDS_MAIN_THREAD: Final = (
    "{} has a soft_time_limit: a plain task needs the main thread for that. Use --concurrency 1 with --processes, "
    "without gevent or an async on_start, or make the task async"
)
_NEEDS_PROCESSES: Final = (
    "this worker could not stop {} at the declared max_handling_time. Give it --processes, or remove the limit"
)


def call_with_soft_limit(call: Callable[[], object], seconds: float, *, name: str, is_async: bool) -> object:
    """Call a task under its soft time limit. If the result is awaitable, the caller must await it."""
    limit = SoftLimit(seconds, name)
    value = call() if is_async else limit.call(call)
    return limit.wait_for(value) if inspect.isawaitable(value) else value


def require_main_thread(tasks: Iterable[DeclaredTask]) -> None:
    """Check a worker whose tasks run on other threads. Raises: InvalidArgument."""
    for task in filter(_needs_main_thread, tasks):
        raise InvalidArgument(_NEEDS_MAIN_THREAD.format(task.name))


def require_stoppable(work: Workload, settings: Settings) -> None:
    """Check a starting worker. Raises: InvalidArgument."""
    for queue_name in work.queue_names:
        if problem := unstoppable_on(queue_name, work, settings):
            raise InvalidArgument(problem)


def unstoppable_on(queue_name: str, work: Workload, settings: Settings) -> str | None:
    """Name the queue's tasks that the worker could not stop at their own limit, or at that of the settings."""
    of_queue = parse_duration(settings.given_for(queue_name).get("max_handling_time") or 0, "max_handling_time")
    limited = [task for task in work.tasks_on(queue_name) if task.options.max_handling_time or of_queue]
    names = [task.name for task in limited if not work.can_stop(task)]
    return _NEEDS_PROCESSES.format(", ".join(names)) if names else None


def unenforced_limit(task: DeclaredTask, *, can_stop: bool) -> str | None:
    """Return why the calling thread must not run the task.

    A worker can meet a task that it did not know of at its start, or expected on another queue.
    """
    if task.options.max_handling_time and not can_stop:
        return _NEEDS_PROCESSES.format(task.name)
    if _needs_main_thread(task) and not can_interrupt_here():
        return _NEEDS_MAIN_THREAD.format(task.name)
    return None


def _needs_main_thread(task: DeclaredTask) -> bool:
    return bool(task.options.soft_time_limit) and not task.is_async
