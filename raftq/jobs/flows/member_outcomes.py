"""Tells how the finished jobs of a flow have ended: with an outcome, or with a failure.

`FlowRunner` uses this to choose between the next step and failing the flow.

A task in a flow sees the jobs of the previous step as `current().previous`. These have succeeded, so their results come
from the journal. All jobs of a step ask for the same results. If each read them, the cost would be the product of the
two steps' widths.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from raftq import MessageStatus
from raftq.base.coalescing import SingleFlight
from raftq.base.limits import MIB
from raftq.client.internal.call_results import UNKNOWN
from raftq.client.internal.control_requests import BaseClient
from raftq.errors import JobNotFound
from raftq.jobs.calls.flows.flow_journal import FailedMember, StepResults, read_results
from raftq.jobs.calls.format import Call, InFlow
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.job_progress import Progress
from raftq.jobs.calls.job_state import job_state
from raftq.jobs.calls.result_records import NAMED_MAX
from raftq.jobs.job import Job, JobTracker
from raftq.jobs.outcomes import FinishedJob, JobOutcome, decode_outcome, finished_job, outcomes_of

NO_RECORD: Final = "unknown"
"""The `state` of the outcome of a member that was acknowledged, but whose result is not stored."""

FORGOTTEN: Final = "forgotten"
_FORGOTTEN_TEXT: Final = (
    "raftq has neither the job nor its result: its queue was deleted, or it has ended longer ago than results_ttl"
)
_NO_OUTCOME: Final = "no_outcome"
_NO_OUTCOME_TEXT: Final = (
    "it was acknowledged, but its outcome was not stored within unknown_task_timeout, or is older than results_ttl"
)

_CACHED_JOBS_MIN: Final = 8
"""A narrower step costs little more to read than to check."""
_CACHED_BYTES_MAX: Final = 32 * MIB
_BYTES_PER_JOB: Final = 600
"""About what a job's objects take, without its result."""

JobOfRecord = Callable[[bytes], Job[Any]]


def ending_of(job_id: str, call: Call, status: MessageStatus, records: Sequence[bytes]) -> JobOutcome | FailedMember:
    """Return the outcome of a job that has succeeded, or else its failure.

    The failure lacks the job's error, because those who may read the flow's error need no grant on its queue.
    """
    assert call.id is not None
    status, outcome, _ = finished_job(status, records, job_id, call.id)
    if status.state == "acked":
        return outcome or JobOutcome(task=call.task, id=job_id, call_id=call.id, state=NO_RECORD)
    if status.state == "unknown":
        return FailedMember(id=job_id, task=call.task, reason=FORGOTTEN, error=_FORGOTTEN_TEXT)
    return FailedMember(id=job_id, task=call.task, reason=status.reason)


def without_outcome(job_id: str, call: Call) -> FailedMember:
    """Return the failure of a job that was acknowledged early, and may never have finished."""
    return FailedMember(id=job_id, task=call.task, reason=_NO_OUTCOME, error=_NO_OUTCOME_TEXT)


def any_success(call: Call, records: Sequence[bytes]) -> JobOutcome | None:
    """Return a success of the call at any position."""
    return job_state(UNKNOWN, copies=outcomes_of(records, call.id)).record


def describe_failures(step: int, failed: Sequence[FailedMember]) -> str:
    """Return the reason with which a flow is dead-lettered. `step` counts from 0."""
    named = "; ".join(map(str, failed[:NAMED_MAX]))
    more = f"; and {len(failed) - NAMED_MAX} more" if len(failed) > NAMED_MAX else ""
    return f"step {step + 1} has failed: {named}{more}"


class EndedJob:
    """A `JobTracker` of a job that has succeeded. Only its `progress` makes a request."""

    has_ended = True
    keeps_result = True

    def __init__(self, record: bytes, find: Callable[[str], Awaitable[JobTracker]]) -> None:
        outcome = decode_outcome(record)
        self.id = outcome.id
        self.task_name = outcome.task
        self._record = record
        self._find = find

    async def status(self) -> MessageStatus:
        return MessageStatus("acked")

    async def wait(self, seconds: float | None) -> FinishedJob:
        del seconds
        outcome = decode_outcome(self._record)  # Tasks share this job, and may change its value.
        return FinishedJob(MessageStatus("acked"), None if outcome.state == NO_RECORD else outcome)

    async def cancel(self) -> bool:
        return False

    async def abort(self, seconds: float | None) -> bool:
        del seconds
        return False

    async def run_now(self) -> bool:
        return False

    async def progress(self) -> Progress | None:
        with suppress(JobNotFound):
            return await (await self._find(self.id)).progress()
        return None


class _CachedStep(NamedTuple):
    jobs: list[Job[Any]]
    last_stored: tuple[int, float] | None
    size: int


class PreviousSteps:
    """Reads the steps of an application's flows, and caches the wide ones that were used last."""

    def __init__(self, client: BaseClient[Any], journal: str) -> None:
        self._client = client
        self._journal = journal
        self._reads = SingleFlight[_CachedStep]()
        self._cached: dict[tuple[str, int], _CachedStep] = {}
        """The least recently used is first."""
        self._bytes = 0

    async def jobs_before(self, flow: InFlow, job_of: JobOfRecord) -> list[Job[Any]]:
        """Return the jobs of the step before this one. Callers share the list. Raises: RaftqError."""
        key = flow["id"], flow["step"]
        step = self._cached.get(key)
        if step is not None:
            # After a restore, the step may have run again with other results.
            newest = await self._read(flow, only_last=True)
            step = step if newest.last_stored == step.last_stored else None
        if step is None:
            load = partial(self._load, flow, job_of)
            step = await self._reads.run(key, load, seconds=self._client.timeout)
        if len(step.jobs) >= _CACHED_JOBS_MIN:
            self._remember(key, step)
        return step.jobs

    async def _read(self, flow: InFlow, *, only_last: bool = False) -> StepResults:
        token, step = JobId.parse(flow["id"]).token, flow["step"] - 1
        return await read_results(self._client, self._journal, token, step, only_last=only_last)

    async def _load(self, flow: InFlow, job_of: JobOfRecord) -> _CachedStep:
        results, last_stored = await self._read(flow)
        if not results:  # No step is empty.
            raise JobNotFound(f"the flow {flow['id']} has ended, and raftq no longer has its journal")
        jobs = [job_of(result) for result in results]
        return _CachedStep(jobs, last_stored, sum(map(len, results)) + len(jobs) * _BYTES_PER_JOB)

    def _remember(self, key: tuple[str, int], step: _CachedStep) -> None:
        if (earlier := self._cached.pop(key, None)) is not None:
            self._bytes -= earlier.size
        self._bytes += step.size
        while self._cached and self._bytes > _CACHED_BYTES_MAX:
            self._bytes -= self._cached.pop(next(iter(self._cached))).size
        self._cached[key] = step
