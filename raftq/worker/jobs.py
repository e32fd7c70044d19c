"""The extension interface between a `Worker` and a task framework: `SupervisedHandler` and its data types.

`Jobs` and the Django backend implement it, to give each job its own options and to store how it has ended.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from raftq import QueueClient
from raftq.base.env import ambient
from raftq.base.env.clock import mocked_offset
from raftq.base.limits import SECOND
from raftq.client.internal.message_copies import BaseMessage, NackOptions
from raftq.worker.control import JobControl
from raftq.worker.hooks import Hooks
from raftq.worker.loading import Handler, NamedHandler, is_async
from raftq.worker.monitoring import JobMonitor
from raftq.worker.worker_log import log


class ProcessDied(Exception):
    """The process ended while it was running the job."""


class Postponed(Exception):
    """The job goes back to its queue. That is neither a success nor a failure."""

    def __init__(self, *, requeue: NackOptions | None = None) -> None:
        super().__init__()
        self.requeue = requeue
        """The nack to send where the job has run, if it needs a reason. Otherwise the dispatcher sends one."""


class JobOptions(NamedTuple):
    """Overrides the worker's options for one attempt. Times are seconds; None keeps the worker's."""

    name: str = ""
    """Shown in the log, the metrics and the trace."""
    time_limit: float | None = None
    backoff: float | None = None
    is_last_attempt: bool = False
    """A failure makes the message a dead letter."""
    is_lost: bool = False
    """The job's worker died during its last attempt, so it fails without running again."""
    caps_queue_backoff: bool = False
    """The queue's `backoff` doubles only up to the worker's `max_backoff`."""
    delivery_limit: int | None = None
    """The limit on attempts that the worker enforces, such as the task's own."""
    expires: float | None = None
    """The time from when the job is due until it expires."""
    due_at: float | None = None
    """When the job is due, in seconds since 1970, if its sender has chosen the time."""

    def limited_to(self, delivery_limit: int | None, message: BaseMessage) -> "JobOptions":
        """Return these options with a limit on attempts that the worker enforces."""
        return self._replace(
            delivery_limit=delivery_limit,
            is_last_attempt=is_last_attempt(message, delivery_limit),
            is_lost=_has_no_attempt_left(message, delivery_limit),
        )


@dataclass(slots=True)
class JobReport:
    """What a handler tells the worker about one attempt, besides returning or raising."""

    is_rejected: bool = False
    """A failure is final."""
    retry_delay: float | None = None
    """The job has asked to run again after this many seconds."""
    details: bytes | None = None
    """Passed on to `job_ended`, which may run in another process."""
    control: JobControl = field(default_factory=JobControl, compare=False)
    """Carries progress reports out of the running job, and an abort into it. Each process has its own."""


class JobEnding(NamedTuple):
    """How an attempt has ended."""

    failure: str | None
    """None after a success, and empty for a job that is postponed."""
    dead_reason: str
    """If the failure makes the message a dead letter, its reason. Otherwise it is empty."""
    details: bytes | None
    loss: Exception | None
    """The `TimeoutError` or `ProcessDied` that has ended the attempt, if the handler did not see it.

    After a `TimeoutError` in a worker without processes, the handler is still running.
    """
    location: str = ""
    """Where in the application's code it has failed, if that is known."""


class WorkerFacts(NamedTuple):
    """How a worker runs its handler."""

    has_processes: bool
    has_main_thread: bool
    max_handling_time: float | None


class SupervisedHandler(ABC):
    """A synchronous handler with hooks around each job, and for the worker's start and stop.

    The hooks run in the worker's own process, unless they say otherwise.
    """

    hooks = Hooks()
    """The application's own. They surround the worker's, wherever the jobs run."""
    allows_async_middleware = False
    monitor: JobMonitor | None = None
    """`open` sets it if the jobs can be aborted."""
    left_out: Collection[str] = ()
    """`open` sets it to those of the worker's queues whose jobs must wait."""

    def is_async_job(self, name: str) -> bool:
        """Whether the handler only returns an awaitable for this job, and so needs no thread."""
        del name
        return False

    async def open(self, client: QueueClient[Any], facts: WorkerFacts) -> None:
        """Prepare, on the client's thread, before the worker uses any queue. An error ends the worker."""
        del client, facts

    def around_job(self, message: BaseMessage, report: JobReport) -> AbstractContextManager[None]:
        """Return a context that surrounds all middleware where the job runs. It ends before the job is settled."""
        del message, report
        return nullcontext()

    async def has_other_work(self) -> bool:
        """Return whether the handler may be about to add jobs, so that `burst` must wait. Raises: RaftqError."""
        return False

    async def end_other_work(self, seconds: float) -> None:
        """End the handler's background work in time. Called on the client's thread, after the last acks."""
        del seconds

    async def close(self, seconds: float) -> None:
        """End in time what `open` has begun. Called on the client's thread, after the last job."""
        del seconds

    def job_id(self, message: BaseMessage) -> str:
        """Return the job's id as the application knows it, or "". Called in any process, for the log."""
        del message
        return ""

    def job_dying(self, message: BaseMessage) -> Callable[[str], Awaitable[None]] | None:
        """Return the work, if any, that must be done before a failed job becomes a dead letter.

        The work takes the job's last error. The rules of `job_ended` apply, and the application's own
        reject waits for it too.
        """
        del message
        return None

    @abstractmethod
    def job_options(self, message: BaseMessage) -> JobOptions:
        """Return the job's options. Called on the client's thread before each job, so it must not block."""

    @abstractmethod
    def job_ended(self, message: BaseMessage, ending: JobEnding) -> Awaitable[None] | None:
        """Return the work, if any, that must be done before the message is settled.

        It is called on the client's thread, so it must not block. The work has no time limit. If the
        worker stops before that is done, the job runs again.
        """


def as_supervised(handler: object) -> SupervisedHandler | None:
    return handler if isinstance(handler, SupervisedHandler) else None


def allows_async_middleware(handler: Handler) -> bool:
    """Return whether the handler can have async middleware. A `NamedHandler` is checked again once imported."""
    if supervised := as_supervised(handler):
        return supervised.allows_async_middleware
    return isinstance(handler, NamedHandler) or is_async(handler)


def options_of(handler: SupervisedHandler | None, message: BaseMessage) -> JobOptions:
    if handler is not None:
        try:
            return handler.job_options(message)
        except Exception:
            log.exception("cannot read the options of %r, so it gets the worker's", message)
    return JobOptions()


def runs_alone(handler: SupervisedHandler | None, message: BaseMessage) -> bool:
    """Return whether the message must not share its process with other jobs, after an earlier crash.

    Such a message is a suspect: a consumer has died with it. A crash counts against every suspect that has
    started, so a neighbor's crash would dead-letter a suspect on its last attempt. The cluster prevents that
    only for the queue's own delivery limit.
    """
    if not message.source.suspicion:
        return False
    return message.source.must_run_alone or options_of(handler, message).is_last_attempt


def has_expired(message: BaseMessage, options: JobOptions, config: Mapping[str, Any]) -> bool:
    """Return whether the job's `expires` has ended while it waited in this worker, in a queue with these options."""
    if options.expires is None:
        return False
    due_at = options.due_at or message.timestamp + config.get("delay_us", 0) / SECOND
    received_at = (message.source.received_us + mocked_offset()) / SECOND
    # If it has ended before the delivery, the job was redriven, or this clock is ahead.
    return received_at < due_at + options.expires <= ambient.wall_seconds()


def is_last_attempt(message: BaseMessage, delivery_limit: int | None) -> bool:
    return 0 < (delivery_limit or 0) <= message.failures + 1


def _has_no_attempt_left(message: BaseMessage, delivery_limit: int | None) -> bool:
    """Return whether the job's last allowed attempt ended with the death of its worker.

    A worker that dies cannot dead-letter its job, so the next one does. After such a death the node marks the
    message as a suspected poison message. Nodes do not count the first death as a failure, so such a message has
    an uncounted delivery. Without one, the nodes are too old to tell failures from deliveries.
    """
    has_uncounted_delivery = message.failures < message.delivery_count - 1
    is_suspect = message.source.suspicion > 0
    has_reached_limit = 0 < (delivery_limit or 0) <= message.failures
    return has_uncounted_delivery and is_suspect and has_reached_limit


def around_job(
    handler: SupervisedHandler | None, message: BaseMessage, report: JobReport
) -> AbstractContextManager[None]:
    return nullcontext() if handler is None else handler.around_job(message, report)


async def close(handler: SupervisedHandler | None, seconds: float) -> None:
    if handler is not None:
        await handler.close(seconds)
