"""Applies a task's `soft_time_limit`, for the handlers of `Jobs` and Django.

A plain function can be interrupted only on the main thread, so a worker that uses other threads is refused.
"""

import inspect
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Final

from raftq.errors import InvalidArgument
from raftq.jobs.core.task_options import DeclaredTask
from raftq.worker.logs import log
from raftq.worker.soft_limits import SoftLimit, can_interrupt_here

_NEEDS_MAIN_THREAD: Final = (
    "a plain task needs the main thread for that. Use --concurrency 1 with --processes, without "
    "gevent or an async on_start, or make the task async"
)


def call_with_soft_limit(call: Callable[[], object], seconds: float, *, name: str, is_async: bool) -> object:
    """Call a task under its soft time limit. If the result is awaitable, the caller must await it."""
    limit = SoftLimit(seconds, name)
    if is_async:
        value = call()
    elif can_interrupt_here():
        value = limit.call(call)
    else:
        # The worker did not know of the task at its start, or expected it on another queue.
        _warn_of_ignored_limit(name)
        value = call()
    return limit.wait_for(value) if inspect.isawaitable(value) else value


@lru_cache(256)
def _warn_of_ignored_limit(name: str) -> None:
    log.warning("%s runs without its soft_time_limit: %s", name, _NEEDS_MAIN_THREAD)


def require_main_thread(tasks: Iterable[DeclaredTask]) -> None:
    """Check a worker whose tasks run on other threads. Raises: InvalidArgument."""
    for task in tasks:
        if task.options.soft_time_limit and not task.is_async:
            raise InvalidArgument(f"{task.name} has a soft_time_limit: {_NEEDS_MAIN_THREAD}")
