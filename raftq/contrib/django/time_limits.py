"""Applies a task's `soft_time_limit`, and checks at a worker's start which limits it can enforce."""

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final

from asgiref.sync import iscoroutinefunction

from raftq.contrib.django.declared import UnknownTask, find_task, tasks_of
from raftq.contrib.django.options import Options
from raftq.errors import InvalidArgument
from raftq.worker.logs import log
from raftq.worker.soft_limits import SoftLimit, can_interrupt_here

_NEEDS_MAIN_THREAD: Final = (
    "a plain task needs the main thread for that. Use --concurrency 1 with --processes, without "
    "gevent, or make the task async"
)


def call_within(seconds: float | None, task: Any, /, *args: Any, **kwargs: Any) -> object:
    """Call a task with this `soft_time_limit`. The caller awaits the result if it is awaitable."""
    if seconds is None:
        return task.call(*args, **kwargs)
    limit = SoftLimit(seconds, task.module_path)
    call: Callable[[], object] = partial(task.func, *args, **kwargs)
    if iscoroutinefunction(task.func):
        value = call()
    elif can_interrupt_here():
        value = limit.call(call)
    else:
        # The worker did not know of the task at its start, or expected it on another queue.
        _warn_of_ignored_limit(task.module_path)
        value = call()
    return limit.wait_for(value) if inspect.isawaitable(value) else value


@lru_cache(256)
def _warn_of_ignored_limit(path: str) -> None:
    log.warning("%s runs without its soft_time_limit: %s", path, _NEEDS_MAIN_THREAD)


def tasks_on(queue_names: Sequence[str], alias: str, options: Options) -> list[Any]:
    """The tasks that are declared or scheduled for these queues, as far as a worker can know."""
    for path in options.tasks:
        with suppress(UnknownTask):  # The system checks report it.
            find_task(path)
    scheduled = {
        entry.task for entry in options.schedules.values() if entry.queue_name in queue_names
    }
    return [
        task
        for task in tasks_of(alias)
        if task.queue_name in queue_names or task.module_path in scheduled
    ]


def require_main_thread(tasks: Sequence[Any], options: Options) -> None:
    """Check a worker whose tasks run on other threads. Raises: InvalidArgument."""
    for task in tasks:
        if options.of(task).soft_time_limit and not iscoroutinefunction(task.func):
            raise InvalidArgument(f"{task.module_path} has a soft_time_limit: {_NEEDS_MAIN_THREAD}")


def time_limit_problems(
    tasks: Sequence[Any], options: Options, default: float, *, has_processes: bool
) -> Iterator[str]:
    """`default` is the `max_handling_time` of tasks without their own, or 0."""
    unenforced = []
    for task in tasks:
        own = options.of(task)
        hard_limit = own.max_handling_time or default
        if not hard_limit:
            continue
        if not has_processes:
            unenforced.append(task.module_path)
        if own.soft_time_limit and own.soft_time_limit >= hard_limit:
            yield (
                f"fails {task.module_path} at its max_handling_time of {hard_limit:g} s, so its "
                f"soft_time_limit of {own.soft_time_limit:g} s leaves no time to clean up"
            )
    if unenforced:
        yield (
            f"cannot enforce the max_handling_time of {', '.join(unenforced)} without --processes. "
            "A task that exceeds it counts as failed and is retried, although it runs on"
        )
