"""Defines the context variable behind `current()`, and warns when a task waits for the result of another job.

Such a wait occupies a worker slot that the other job may need, so it can deadlock.
"""

from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final

from raftq.worker.logs import log

running_job: Final = ContextVar[Any]("raftq_job")
"""Its value is a `Context`."""


def warn_if_waiting_in_task(awaited_task: str, seconds: float | None) -> None:
    """Warn once if the caller is a task that is about to wait, for at most `seconds`, for a job's result."""
    context = running_job.get(None)
    if context is not None and seconds != 0:
        queue = context.id.partition(":")[0]
        _warn_once(context.task, queue, awaited_task)


@lru_cache(1024)
def _warn_once(task: str, queue: str, awaited_task: str) -> None:
    log.warning(
        "the task %r waits for the result() of %r, which can stop the worker of %r: it holds a slot "
        "that the other job may need, and so can deadlock. Use `jobs.flow()`, "
        "or let that job enqueue the next step instead",
        task,
        awaited_task,
        queue,
    )
