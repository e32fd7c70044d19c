"""Knows which job the calling code belongs to, and warns a task that waits for another job."""

from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final

from raftq.worker.logs import log

running_job: Final = ContextVar[Any]("raftq_job")
"""Its value is a `Context`."""


def warn_if_waiting_in_task(awaited_task: str, seconds: float | None) -> None:
    """Called before a wait of at most `seconds` for a result."""
    context = running_job.get(None)
    if context is not None and seconds != 0:
        queue = context.id.partition(":")[0]
        _warn_once(context.task, queue, awaited_task)


@lru_cache(1024)
def _warn_once(task: str, queue: str, awaited_task: str) -> None:
    log.warning(
        "the task %r waits for the result() of %r, which can stop the worker of %r: it holds a slot "
        "that the other job may need, and so can deadlock. Use `jobs.flow()`, or let that job enqueue the next step instead",
        task,
        awaited_task,
        queue,
    )
