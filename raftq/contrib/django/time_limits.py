"""Calls a task within its `soft_time_limit`."""

from functools import partial
from typing import Any

from asgiref.sync import iscoroutinefunction

from raftq.jobs.core.time_limits import call_with_soft_limit


def call_within(seconds: float | None, task: Any, /, *args: Any, **kwargs: Any) -> object:
    """The caller awaits the result if it is awaitable."""
    call = partial(task.func, *args, **kwargs)
    is_async = iscoroutinefunction(task.func)
    if seconds is None:
        return call() if is_async else task.call(*args, **kwargs)
    return call_with_soft_limit(call, seconds, name=task.module_path, is_async=is_async)
