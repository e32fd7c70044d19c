"""Runs flows in memory, for `Jobs.testing`.

A flow advances whenever the test calls `drain()`, or asks for the flow's status or result.
"""

from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from raftq import MessageStatus
from raftq.base.endings import CANCELLED, REJECTED
from raftq.errors import Timeout
from raftq.jobs.calls.flows.plan import FlowPlan
from raftq.jobs.calls.flows.state import FailedMember
from raftq.jobs.calls.format import FLOW_TASK, InFlow
from raftq.jobs.calls.progress import Progress
from raftq.jobs.core.queues import OutgoingCall
from raftq.jobs.failure import Failure
from raftq.jobs.flows.endings import describe_failures
from raftq.jobs.flows.planning import outgoing_of
from raftq.jobs.outcomes import UNFINISHED, FinishedJob, JobOutcome


class RecordedMember(Protocol):
    """What a flow needs of a job in the testing mode."""

    id: str
    task_name: str
    now: MessageStatus  # Its present status.
    outcome: JobOutcome | None

    def expire_if_due(self) -> None: ...
    async def abort(self, seconds: float | None) -> bool: ...


class RecordedFlow:
    """One flow in the testing mode, as the `JobTracker` behind its public `Job`."""

    task_name = FLOW_TASK
    keeps_result = True
    has_ended = False

    def __init__(
        self,
        flow_id: str,
        plan: FlowPlan,
        *,
        send: Callable[[OutgoingCall], RecordedMember],
        send_on_failure: Callable[[OutgoingCall, Failure], None],
    ) -> None:
        self.id = flow_id
        self.step_count = len(plan.step_sizes)
        self.steps: list[list[RecordedMember]] = []
        """The jobs of the steps that have begun."""
        self._plan = plan
        self._members = plan.steps  # For each step, the indexes of its calls in `plan.calls`.
        self._send = send
        self._send_on_failure = send_on_failure
        self._ending = FinishedJob(MessageStatus("in_flight"), None)
        self._is_aborted = False

    def advance(self) -> None:
        """Begin the next step, or end the flow, if the jobs of the present step have ended."""
        if self._ending.status.state not in UNFINISHED:
            return
        jobs = self.steps[-1] if self.steps else []
        for job in jobs:
            job.expire_if_due()
        if any(job.now.state in UNFINISHED for job in jobs):
            return
        failed = [job for job in jobs if job.now.state != "acked"]
        if self._is_aborted:
            self._ending = FinishedJob(MessageStatus("discarded", CANCELLED), None)
        elif failed:
            self._die(failed)
        elif len(self.steps) < self.step_count:
            self._begin_step()
        else:
            last = jobs[-1].outcome if jobs else None
            outcome = last or JobOutcome(task=FLOW_TASK, id=self.id)
            outcome = replace(outcome, task=FLOW_TASK, id=self.id, returned_by=outcome.task)
            self._ending = FinishedJob(MessageStatus("acked"), outcome)

    def _begin_step(self) -> None:
        step = len(self.steps)
        jobs = []
        for member in self._members[step]:
            planned = self._plan.calls[member]
            call = replace(planned.call, flow=InFlow(id=self.id, step=step))
            jobs.append(self._send(outgoing_of(planned, call, dedup_id=None, headers=None)))
        self.steps.append(jobs)

    def _die(self, jobs: list[RecordedMember]) -> None:
        failed = [
            FailedMember(id=job.id, task=job.task_name, reason=job.now.reason, error=job.now.error) for job in jobs
        ]
        cause = describe_failures(len(self.steps) - 1, failed)
        self._ending = FinishedJob(MessageStatus("dead", REJECTED, cause), None)
        if (planned := self._plan.on_failure) is not None:
            outgoing = outgoing_of(planned, planned.call, dedup_id=None, headers=None)
            self._send_on_failure(outgoing, Failure(job_id=self.id, task=FLOW_TASK, error=cause))

    async def status(self) -> MessageStatus:
        self.advance()
        return self._ending.status

    async def wait(self, seconds: float | None) -> FinishedJob:
        del seconds  # Nothing would run its jobs meanwhile.
        if (await self.status()).state in UNFINISHED:
            raise Timeout(f"the flow {self.id} has not ended: in `jobs.testing()`, call `drain()`")
        return self._ending

    async def cancel(self) -> bool:
        return (await self.status()).reason == CANCELLED

    async def abort(self, seconds: float | None) -> bool:
        if (await self.status()).state in UNFINISHED:
            self._is_aborted = True
            for job in self.steps[-1]:
                await job.abort(seconds)
        return await self.cancel()

    async def run_now(self) -> bool:
        return False

    async def progress(self) -> Progress:
        done = sum(job.now.state == "acked" for jobs in self.steps for job in jobs)
        return Progress(done, len(self._plan.calls))
