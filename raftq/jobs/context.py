"""The API that a running task uses: `current()` for its job's `Context`, and `Retry` to run again later."""

from dataclasses import dataclass, field
from typing import Any

from raftq import BlockingMessage
from raftq.base.limits import SECOND
from raftq.base.text.parsing import Duration, duration_us
from raftq.base.variables import ContextAssignment
from raftq.errors import InvalidArgument
from raftq.jobs.calls.progress import Progress
from raftq.jobs.failure import Failure
from raftq.jobs.job import Job, PreviousStep
from raftq.jobs.reporting import ProgressReporter
from raftq.jobs.running import running_job
from raftq.worker.logs import describe


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """Describes the running job to its task. `current` returns it.

    Attributes:
        id: The id of the job. It is the same in each attempt.
        task: The name of its task.
        attempt: 1 for the first. A requeue without a failure does not count, and a redrive starts again.
        message: Its message; None in `Jobs.testing`.
        failure: In a task that runs as an `on_failure`, the job that has failed; otherwise None.
    """

    id: str
    task: str
    attempt: int
    message: BlockingMessage | None
    failure: Failure | None = None
    _reporter: ProgressReporter = field(default_factory=ProgressReporter, repr=False, compare=False)
    # Only in a flow: a workflow of jobs in steps.
    _previous: PreviousStep | None = field(default=None, repr=False, compare=False)

    @property
    def previous(self) -> list[Job[Any]]:
        """In a flow, the jobs of the previous step, in order and with their results; otherwise empty.

        The first use waits for one request.

        Raises:
            RaftqError: The cluster is unavailable, or the user may not read the journal of flows.
        """
        return [] if self._previous is None else self._previous.jobs()

    async def aprevious(self) -> list[Job[Any]]:
        """The async form of `previous`, which lets other tasks run meanwhile."""
        return [] if self._previous is None else await self._previous.jobs_async()

    def report(self, done: float, of: float | None = None, *, cursor: Any = None) -> None:
        """Record the job's progress, in place of its last report. It never waits, so async tasks call it too.

        The worker stores the latest report once a second, and when the attempt ends.

        Args:
            done: How much of the work is done.
            of: How much there is in all, if that is known.
            cursor: Where a later attempt can resume: plain JSON of at most 64 KiB.

        Raises:
            Aborted: The job is aborted. An async task is cancelled instead.
            Superseded: This attempt has lost the job, as after its worker was frozen. That is no failure.
            InvalidArgument: A number is negative, or JSON would change the cursor.
        """
        self._reporter.report(done, of, cursor, self.message)

    @property
    def progress(self) -> Progress | None:
        """The last stored report of the earlier attempts, or None. The first use waits for one request.

        Raises:
            RaftqError: The cluster is unavailable.
        """
        return self._reporter.previous()

    async def aprogress(self) -> Progress | None:
        """The async form of `progress`, which lets other tasks run meanwhile."""
        return await self._reporter.previous_async()


class Retry(Exception):
    """A task raises it to run again later: `raise Retry("30s")`.

    Args:
        delay: Seconds until the next attempt. It replaces the backoff.
        count: Whether this attempt counts against the `delivery_limit`.

    Raises:
        InvalidArgument: The delay is not a duration.
    """

    def __init__(self, delay: Duration, *, count: bool = True) -> None:
        self.delay = duration_us(delay, "delay") / SECOND
        self.count = count
        super().__init__(self.delay)

    def __str__(self) -> str:
        cause = self.__cause__ or self.__context__
        because = "" if cause is None else f", because of {describe(cause)}"
        return f"after {self.delay:g} s{because}"


def current() -> Context:
    """Return the job that the calling task or middleware is running.

    Raises:
        InvalidArgument: No job is running here.
    """
    context: Context | None = running_job.get(None)
    if context is None:
        raise InvalidArgument(
            "no job is running here: the task was called directly, or this is a thread that it has "
            "started. In a test, enqueue it in `jobs.testing()` and call `drain()`"
        )
    return context


def running(context: Context) -> ContextAssignment[Context]:
    return ContextAssignment(running_job, context)
