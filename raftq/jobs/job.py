"""The public `Job`, which is the handle of one enqueued call, and the two protocols behind it.

`cluster_backend.py` implements `JobBackend` and `JobTracker` for a real cluster, and `testing.py` in memory.

A task that waits without a timeout for a job that cannot end before the task does is refused. Any other wait in a task
gets a warning: it occupies a worker slot that the other job may need, and only another worker could then end it.
"""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final, Generic, Protocol, TypeVar

from raftq import MessageStatus
from raftq.base.failure_texts import without_given_up
from raftq.base.limits import SECOND
from raftq.base.text.parsing import Duration, duration_us
from raftq.errors import InvalidArgument, RaftqError
from raftq.jobs.calls.aborts import WAIT_SECONDS
from raftq.jobs.calls.flows.flow_plan import FlowPlan
from raftq.jobs.calls.format import InFlow
from raftq.jobs.calls.job_progress import Progress
from raftq.jobs.core.task_queues import OutgoingCall
from raftq.jobs.definitions import TaskRegistry
from raftq.jobs.outcomes import FinishedJob, result_of
from raftq.jobs.values.hints import ANY
from raftq.worker.worker_log import log

running_job: Final = ContextVar[Any]("raftq_job")
"""Its value is a `Context`."""

Result = TypeVar("Result")
Result_co = TypeVar("Result_co", covariant=True)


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


class JobTracker(Protocol):
    """Queries and controls one job. `Job` wraps it with blocking and async methods."""

    id: str
    task_name: str
    keeps_result: bool
    has_ended: bool
    """Whether it is known that `wait` returns at once."""

    async def status(self) -> MessageStatus: ...
    async def cancel(self) -> bool: ...
    async def abort(self, seconds: float | None) -> bool: ...
    async def progress(self) -> Progress | None: ...
    async def run_now(self) -> bool: ...

    async def wait(self, seconds: float | None) -> FinishedJob:
        """Wait for the job to end, for at most `seconds`. Raises: Timeout."""
        ...


JobOf = Callable[[JobTracker], "Job[Any]"]


class JobBackend(Protocol):
    """Enqueues and finds jobs. Its coroutines, and those of its trackers, go through `run` or `run_async`."""

    has_keys: bool
    """Whether it has any encryption key. Otherwise it cannot have read an encrypted task's result."""

    def run(self, work: Coroutine[Any, Any, Result]) -> Result: ...
    async def run_async(self, work: Coroutine[Any, Any, Result]) -> Result: ...
    async def send(self, outgoing: OutgoingCall) -> JobTracker: ...
    async def send_many(self, calls: Sequence[OutgoingCall]) -> Sequence[JobTracker | RaftqError]: ...

    def send_blocking(self, outgoing: OutgoingCall) -> JobTracker:
        """Send a call and wait for it, like `run(send(outgoing))` but possibly cheaper."""
        ...

    def check_size(self, outgoing: OutgoingCall) -> None:
        """Refuse a call that is known to be too large for its queue. Raises: MessageTooLarge."""
        ...

    def check_key(self, outgoing: OutgoingCall) -> None:
        """Refuse a key that the call's queue is known to ignore. Raises: InvalidArgument."""
        ...

    def options_of(self, queue_name: str) -> Mapping[str, Any] | None:
        """Return a queue's options, or None if only the settings can tell."""
        ...

    def may_be_encrypted(self, queue_name: str) -> bool:
        """Return whether the error about a call to this queue must hide its values. In doubt, it must."""
        ...

    async def read_options(self, queue_names: Sequence[str]) -> list[Mapping[str, Any] | None]:
        """Return `options_of` each queue, without blocking."""
        ...

    # A flow is a workflow of jobs in steps, and its plan lists their calls.
    async def send_flow(self, plan: FlowPlan, dedup_id: str | None = None) -> JobTracker: ...

    async def previous_step(self, flow: InFlow, job_of: JobOf) -> "list[Job[Any]]":
        """Return the jobs of the step before this one, which is not the first. Callers may share the list."""
        ...

    async def is_held_up_by(self, job_id: str, *, running_id: str) -> bool:
        """Return whether a job cannot end before the running one has, whatever the workers. In doubt, it can."""
        ...

    async def find(self, job_id: str) -> JobTracker:
        """Return the tracker of the job with this id. Raises: JobNotFound."""
        ...


class Job(Generic[Result_co]):
    """One enqueued call of a task. `Task.enqueue` and `Jobs.get` return it.

    Each method has an async twin, which works on any event loop.

    Attributes:
        id: Text for `Jobs.get`, also in another process. It is safe in a URL's path.
        task: The name of its task.
    """

    def __init__(self, tracker: JobTracker, backend: JobBackend, tasks: TaskRegistry) -> None:
        self.id = tracker.id
        self.task = tracker.task_name
        self._tracker = tracker
        self._backend = backend
        self._tasks = tasks

    def __repr__(self) -> str:
        return f"<Job {self.id!r} of {self.task!r}>"

    def status(self) -> MessageStatus:
        """Return what has become of the job. Its `state` is "acked" after a success.

        A job with `keep_result` that has failed after an early ack is "dead".

        Raises:
            RaftqError: The cluster is unavailable.
        """
        return self._backend.run(self._status())

    async def astatus(self) -> MessageStatus:
        """The async form of `status`."""
        return await self._backend.run_async(self._status())

    def result(self, timeout: Duration | None = None) -> Result_co:
        """Wait for the job to end, through its retries and through outages, and return its value.

        The value has passed through JSON, and the task's annotation brings back its type.
        Without `keep_result`, it is None.

        Args:
            timeout: The most seconds to wait. None has no limit, and 0 checks once.

        Raises:
            InvalidArgument: A task would wait without a timeout for its own job, or for a later one of its key.
            JobFailed: The job is dead or was discarded, or its value cannot be stored or read.
            JobNotFound: raftq no longer has the outcome, or the task is annotated to return a value
                and lacks `keep_result`.
            Timeout: The job has not ended in time. It goes on. The text has its last error, if any.
        """
        seconds = _seconds(timeout)
        self._warn_if_waiting(seconds)
        return self._value(self._backend.run(self._wait(seconds, running_job.get(None))))

    async def aresult(self, timeout: Duration | None = None) -> Result_co:  # noqa: ASYNC109
        """The async form of `result`.

        Args:
            timeout: As for `result`.
        """
        seconds = _seconds(timeout)
        self._warn_if_waiting(seconds)
        return self._value(await self._backend.run_async(self._wait(seconds, running_job.get(None))))

    def cancel(self) -> bool:
        """Cancel the job if it is waiting, also for a retry, and return whether it is cancelled.

        A job that a worker has received is not cancelled, even if it is only prefetched; see `abort`.
        """
        return self._backend.run(self._tracker.cancel())

    async def acancel(self) -> bool:
        """The async form of `cancel`."""
        return await self._backend.run_async(self._tracker.cancel())

    def run_now(self) -> bool:
        """Make the job ready if it is scheduled or waits for a retry, and return whether that has ended a wait.

        The job keeps its id, its failures and its expiry, and still follows the earlier jobs of its key.

        Raises:
            AccessDenied: The user lacks the `manage` permission on the queue.
            InvalidArgument: The queue has timestamp order or SQS semantics, or the job's delay is over nine years.
        """
        return self._backend.run(self._tracker.run_now())

    async def arun_now(self) -> bool:
        """The async form of `run_now`."""
        return await self._backend.run_async(self._tracker.run_now())

    def abort(self, *, timeout: Duration | None = WAIT_SECONDS) -> bool:
        """Stop the job, whether it waits or runs, and return whether it is cancelled by now.

        False means that it has ended in another way, or is still running. The abort then stands,
        and `status` or `result` tells the outcome.

        Args:
            timeout: The most seconds to wait for a running job to stop. None has no limit.

        Raises:
            AccessDenied: The user may not cancel the job, or write to the log of aborts.
        """
        return self._backend.run(self._tracker.abort(_seconds(timeout)))

    async def aabort(self, *, timeout: Duration | None = WAIT_SECONDS) -> bool:  # noqa: ASYNC109
        """The async form of `abort`.

        Args:
            timeout: As for `abort`.
        """
        return await self._backend.run_async(self._tracker.abort(_seconds(timeout)))

    def progress(self) -> Progress | None:
        """Return the job's last stored report, also after its end, or None if it has made none.

        Raises:
            RaftqError: The cluster is unavailable, or the user may not read the log of progress.
        """
        return self._backend.run(self._tracker.progress())

    async def aprogress(self) -> Progress | None:
        """The async form of `progress`."""
        return await self._backend.run_async(self._tracker.progress())

    async def _status(self) -> MessageStatus:
        status = await self._tracker.status()
        return replace(status, error=without_given_up(status.error))

    async def _wait(self, seconds: float | None, caller: Any) -> FinishedJob:
        """Wait for the job's end. `caller` is the `Context` of the task that waits, or None."""
        may_deadlock = caller is not None and seconds is None and not self._tracker.has_ended
        if may_deadlock and await self._backend.is_held_up_by(self.id, running_id=caller.id):
            raise InvalidArgument(
                f"the task {caller.task!r} would wait for ever: the job {self.id} is its own job or a later one of "
                "its key, so it cannot end before this task does. Use `jobs.flow()`, or give that job another key"
            )
        return await self._tracker.wait(seconds)

    def _warn_if_waiting(self, seconds: float | None) -> None:
        if not self._tracker.has_ended:
            warn_if_waiting_in_task(self.task, seconds)

    def _value(self, ending: FinishedJob) -> Result_co:
        if ending.outcome is not None and self._backend.has_keys:
            ending = ending._replace(outcome=ending.outcome.presumed_encrypted())
        # A flow's value is that of its last task.
        returned_by = ending.outcome.returned_by if ending.outcome is not None else None
        task = self._tasks.get(returned_by or self.task)
        value: Result_co = result_of(
            self.id,
            ending,
            keeps_result=self._tracker.keeps_result,
            declares_value=task is not None and task.declares_value,
            returns=ANY if task is None else task.returns,
            is_at_own_limit=task is not None and task.has_spent_attempts(ending.status),
        )
        return value


class PreviousStep:
    """Loads and caches the jobs of a flow's previous step, for `current().previous`."""

    def __init__(self, flow: InFlow, backend: Callable[[], JobBackend], tasks: TaskRegistry) -> None:
        self._flow = flow
        self._backend = backend
        self._tasks = tasks
        self._jobs: list[Job[Any]] | None = None if flow["step"] else []

    def jobs(self) -> list[Job[Any]]:
        if self._jobs is None:
            backend = self._backend()
            self._jobs = backend.run(self._read(backend))
        return list(self._jobs)

    async def jobs_async(self) -> list[Job[Any]]:
        if self._jobs is None:
            backend = self._backend()
            self._jobs = await backend.run_async(self._read(backend))
        return list(self._jobs)

    def _read(self, backend: JobBackend) -> Coroutine[Any, Any, list[Job[Any]]]:
        return backend.previous_step(self._flow, lambda tracker: Job(tracker, backend, self._tasks))


def _seconds(timeout: Duration | None) -> float | None:
    return None if timeout is None else duration_us(timeout, "timeout") / SECOND
