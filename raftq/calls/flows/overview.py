"""Tells a flow's steps, its progress and its failed members."""

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Literal

from raftq.calls.flows.journal import Journal
from raftq.calls.flows.members import members_of, statuses_of
from raftq.calls.flows.plan import Plan
from raftq.calls.flows.state import FailedMember, FlowState
from raftq.calls.progress import Progress
from raftq.client.administration.message_status import UNFINISHED
from raftq.client.results import MessageStatus
from raftq.errors import AccessDenied

StepState = Literal["pending", "running", "succeeded", "failed"]

_FAILED_MAX: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class StepOverview:
    """One step, counted from 1. It is "running" from its send until its last job has ended."""

    number: int
    state: StepState
    tasks: dict[str, int]
    """The number of calls of each task."""
    calls: int
    succeeded: int
    failed: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowOverview:
    """What the tools show of a flow."""

    steps: list[StepOverview]
    failed: list[FailedMember]
    """The first few."""
    on_failure: str | None
    """The name of its task."""
    problem: str
    """Why the present step is not sent."""
    is_aborted: bool

    @property
    def progress(self) -> Progress:
        """The calls that have succeeded, of all."""
        done = sum(step.succeeded for step in self.steps)
        return Progress(done, sum(step.calls for step in self.steps))


async def read_overview(journal: Journal, plan: Plan, *, has_succeeded: bool) -> FlowOverview:
    """Describe a flow. Raises: RaftqError, MalformedTask.

    A worker records successes in bulk, so the queues are asked too. A user who may not send to them
    sees only what the journal has.
    """
    state = journal.state
    if has_succeeded:  # Its journal may have been removed.
        state = FlowState(succeeded=set(range(len(plan.calls))))
    members = members_of(plan, state.placed, journal.application.prefix)
    statuses: dict[int, MessageStatus] = {}
    with suppress(AccessDenied):
        statuses = await statuses_of(journal.client, members)
    failing = [each for each in members if _has_failed(statuses.get(each.number))]
    recorded = {each.id: each for each in state.death.failed} if state.death else {}
    failed = [
        recorded.get(str(member.id))
        or FailedMember(
            id=str(member.id),
            task=member.planned.call.task,
            reason=statuses[member.number].reason,
            error=statuses[member.number].error,
        )
        for member in failing[:_FAILED_MAX]
    ]
    return FlowOverview(
        steps=[
            _step(plan, index + 1, step, state, statuses) for index, step in enumerate(plan.steps)
        ],
        failed=failed or list(recorded.values()),
        on_failure=None if plan.on_failure is None else plan.on_failure.call.task,
        problem=state.problem,
        is_aborted=state.is_aborted,
    )


def _has_failed(status: MessageStatus | None) -> bool:
    return status is not None and status.state in {"dead", "discarded"}


def _step(
    plan: Plan, number: int, members: range, state: FlowState, statuses: Mapping[int, MessageStatus]
) -> StepOverview:
    known = [statuses[member] for member in members if member in statuses]
    recorded = sum(member in state.succeeded for member in members)
    succeeded = recorded + sum(status.state == "acked" for status in known)
    is_present = recorded < len(members) and members.start <= len(state.succeeded)
    step_state: StepState = "pending"
    if is_present and state.death is not None:
        is_retrying = any(status.state in UNFINISHED for status in known)
        step_state = "running" if is_retrying else "failed"
    elif succeeded == len(members):
        step_state = "succeeded"
    elif len(state.unsent(members)) < len(members):
        has_ended = bool(known) and not any(status.state in UNFINISHED for status in known)
        step_state = "failed" if has_ended and any(map(_has_failed, known)) else "running"
    return StepOverview(
        number=number,
        state=step_state,
        tasks=dict(Counter(plan.calls[member].call.task for member in members)),
        calls=len(members),
        succeeded=succeeded,
        failed=sum(map(_has_failed, known)),
    )
