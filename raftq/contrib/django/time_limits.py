"""Calls a Django task in the worker, under its `soft_time_limit` if it has one."""

import inspect
from dataclasses import fields
from functools import partial, wraps
from typing import Any

from asgiref.sync import iscoroutinefunction

from raftq.contrib.django.declared import JOB_WRAPPER_MARK
from raftq.jobs.core.time_limits import call_with_soft_limit
from raftq.worker.control import JobControl


def call_within(seconds: float | None, task: Any, control: JobControl, /, *args: Any, **kwargs: Any) -> object:
    """Call the task with a soft limit of `seconds`. If the result is awaitable, the caller must await it."""
    call = partial(task.func, *args, **kwargs)
    is_async = iscoroutinefunction(task.func)
    if seconds is None:
        # By this test `Task.call` decides whether to await the function itself.
        called = _abortable(task, control) if inspect.iscoroutinefunction(task.func) else task
        return called.call(*args, **kwargs)
    return call_with_soft_limit(call, seconds, name=task.module_path, is_async=is_async)


def _abortable(task: Any, control: JobControl) -> Any:
    """Return a copy of an async task that an abort can cancel inside `Task.call`, which applications override."""

    @wraps(task.func)
    async def function(*args: Any, **kwargs: Any) -> object:
        return await control.wait_for(task.func(*args, **kwargs))

    setattr(function, JOB_WRAPPER_MARK, True)
    state = {field.name: getattr(task, field.name) for field in fields(task)}
    state.update(getattr(task, "__dict__", {}))
    state["func"] = function
    # The constructor would validate the task again for each job.
    copy = object.__new__(type(task))
    for name, value in state.items():
        object.__setattr__(copy, name, value)
    return copy
