"""Lets a handler that runs many kinds of jobs give each its own options, and learn of lost ones."""

import asyncio
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Final, NamedTuple

from raftq.client.consuming.scheduler import must_run_alone
from raftq.client.message import BaseMessage
from raftq.env.threads import run_on_thread
from raftq.worker.logs import log

_REPORT_SECONDS: Final = 10.0


class ProcessDied(Exception):
    """The process ended while it was running the job."""


class Postponed(Exception):
    """The handler has requeued its message. That is neither a success nor a failure."""


class JobOptions(NamedTuple):
    """Replaces the worker's options for one attempt. Times are seconds; None keeps the worker's."""

    name: str = ""
    """Shown in the log."""
    time_limit: float | None = None
    backoff: float | None = None
    is_last_attempt: bool = False
    """A failure makes the message a dead letter."""
    is_lost: bool = False
    """Its last attempt has ended with a worker, so it fails without running again."""


class SupervisedHandler(ABC):
    """A plain handler. The abstract methods run in the worker's own process. No method may settle."""

    def around_job(self, message: BaseMessage) -> AbstractContextManager[None]:
        """Entered on the handler's thread outside all middleware, and left before the job is settled."""
        del message
        return nullcontext()

    def flush(self, seconds: float) -> None:
        """Finish pending work in time. Called on a new thread in each process that stops."""
        del seconds

    @abstractmethod
    def job_options(self, message: BaseMessage) -> JobOptions:
        """Called on the client's thread before each job, so it must not block."""

    @abstractmethod
    def job_lost(self, message: BaseMessage, error: Exception) -> None:
        """The job has failed with `TimeoutError` or `ProcessDied`, and the handler saw neither.

        Called on a new thread before the nack, with `error` as the current exception. Without
        processes, the handler is still running.
        """


def options_of(handler: SupervisedHandler | None, message: BaseMessage) -> JobOptions:
    if handler is not None:
        try:
            return handler.job_options(message)
        except Exception:
            log.exception("cannot read the options of %r, so it gets the worker's", message)
    return JobOptions()


def runs_alone(handler: SupervisedHandler | None, message: BaseMessage) -> bool:
    """Whether the message is a suspect that must not share its process with other jobs.

    A crash counts against every suspect that has started, so a neighbor's crash would make a dead
    letter of one on its last attempt. The cluster prevents that only for the queue's own limit.
    """
    if not message.source.suspicion:
        return False
    return must_run_alone(message) or options_of(handler, message).is_last_attempt


def around_job(handler: object, message: BaseMessage) -> AbstractContextManager[None]:
    return handler.around_job(message) if isinstance(handler, SupervisedHandler) else nullcontext()


async def flush(handler: object, seconds: float) -> None:
    if isinstance(handler, SupervisedHandler):
        await run_on_thread(partial(handler.flush, seconds), name="raftq-flush")


async def report_lost(handler: SupervisedHandler, message: BaseMessage, error: Exception) -> None:
    """A report that fails or hangs does not keep the job from being retried."""
    try:
        async with asyncio.timeout(_REPORT_SECONDS):
            await run_on_thread(partial(_report, handler, message, error), name="raftq-report")
    except TimeoutError:
        log.warning("still reporting the failure of %r; not waiting for that", message)


def _report(handler: SupervisedHandler, message: BaseMessage, error: Exception) -> None:
    try:
        try:
            raise error
        except Exception:
            handler.job_lost(message, error)
    except BaseException:
        log.exception("cannot report the failure of %r", message)
