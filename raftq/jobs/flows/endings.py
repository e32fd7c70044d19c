"""Turns the state of a workflow's finished job (a member) into its outcome or its failure.

`FlowRunner` uses this to choose between the next step and failing the workflow.
"""

from collections.abc import Sequence
from typing import Final

from raftq import MessageStatus
from raftq.client.internal.results import UNKNOWN
from raftq.jobs.calls.flows.state import FailedMember
from raftq.jobs.calls.format import Call
from raftq.jobs.calls.job_state import job_state
from raftq.jobs.calls.member_errors import NAMED_MAX
from raftq.jobs.outcomes import JobOutcome, finished_job, outcomes_of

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
