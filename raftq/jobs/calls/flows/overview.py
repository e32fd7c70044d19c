"""Describes a flow for `raftq job show` and the dashboard: its steps, progress and failed jobs.

The steps and their calls, the members, come from the flow's own message, its plan. Their states come from the
flow's journal, the log of its progress, and from the members' queues.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from raftq import MessageStatus
from raftq.base.endings import CANCELLED
from raftq.base.text.quantities import counted
from raftq.client.internal.call_results import UNFINISHED
from raftq.client.internal.control_requests import BaseClient
from raftq.errors import QueueNotFound
from raftq.jobs.calls.flows.flow_journal import FailedMember, FlowJournal, FlowState
from raftq.jobs.calls.flows.flow_plan import FlowPlan, NewerPlan, decode_plan, is_flow
from raftq.jobs.calls.flows.members import members_of, statuses_of
from raftq.jobs.calls.format import MalformedTask
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.job_progress import Progress
from raftq.jobs.calls.job_state import state_of
from raftq.jobs.calls.job_summary import SeenJob, arguments_text

StepState = Literal["pending", "running", "succeeded", "failed", "aborted", "unknown"]

_MEMBERS_MAX: Final = 20
_ROWS_MAX: Final = 20
"""A longer flow shows only the steps around the present one, so that it fits a screen."""
_ROWS_BEFORE: Final = 3
_ROWS_AFTER: Final = 5
_TASKS_NAMED: Final = 3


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


@dataclass(frozen=True, slots=True)
class StepRow:
    """One row of a table: a step, or a series of steps with one state."""

    steps: Sequence[StepOverview]

    @property
    def label(self) -> str:
        first, last = self.steps[0].number, self.steps[-1].number
        return str(first) if first == last else f"{first}-{last}"

    @property
    def state(self) -> StepState:
        return self.steps[0].state

    @property
    def tasks(self) -> str:
        """The names of the first few tasks. Senders have chosen them, so they need escaping."""
        names = list(dict.fromkeys(task for step in self.steps for task in step.tasks))
        named = ", ".join(f"{name:.100}" for name in names[:_TASKS_NAMED])
        others = len(names) - _TASKS_NAMED
        return f"{named} and {others:,} more" if others > 0 else named

    @property
    def counts(self) -> tuple[int, int, int]:
        """The numbers of all calls, of those that have succeeded, and of those that have failed."""
        return (
            sum(step.calls for step in self.steps),
            sum(step.succeeded for step in self.steps),
            sum(step.failed for step in self.steps),
        )


class UnfinishedMember(NamedTuple):
    """A job of a flow that waits or runs."""

    id: str
    task: str
    state: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowOverview:
    """What the tools show of a flow."""

    steps: list[StepOverview]
    on_failure: str | None
    """The name of the task that is called if the flow fails."""
    failed: list[FailedMember] = field(default_factory=list)
    """The first few of the failed members."""
    unfinished: list[UnfinishedMember] = field(default_factory=list)
    """The first few of the members that are sent and have not ended, the running ones first."""
    problem: str = ""
    """Why the present step is not sent."""
    is_aborted: bool = False
    unasked_queues: list[str] = field(default_factory=list)
    """The queues whose statuses the user may not request, so that the present step may be further on."""

    @property
    def progress(self) -> Progress:
        """The number of calls that have succeeded, out of all calls."""
        done = sum(step.succeeded for step in self.steps)
        return Progress(done, sum(step.calls for step in self.steps))

    @property
    def rows(self) -> list[StepRow]:
        """The steps as table rows. In a long flow, those far from the present step are merged."""
        steps = self.steps
        if len(steps) <= _ROWS_MAX:
            return [StepRow([step]) for step in steps]
        unfinished = (index for index, step in enumerate(steps) if step.state != "succeeded")
        present = next(unfinished, len(steps))
        start = max(present - _ROWS_BEFORE, 0)
        stop = present + 1 + _ROWS_AFTER
        parts = [steps[:start], *([step] for step in steps[start:stop]), steps[stop:]]
        return [StepRow(part) for part in parts if part]


def plan_overview(plan: FlowPlan, state: Literal["succeeded", "unknown"]) -> FlowOverview:
    """Describe a flow without its journal, with all steps in one state. Raises: MalformedTask."""
    steps = [
        StepOverview(
            number=index + 1,
            state=state,
            tasks=_tasks_of(plan, members),
            calls=len(members),
            succeeded=len(members) if state == "succeeded" else 0,
            failed=0,
        )
        for index, members in enumerate(plan.steps)
    ]
    return FlowOverview(steps=steps, on_failure=_on_failure_of(plan))


async def read_overview(journal: FlowJournal, plan: FlowPlan, *, has_succeeded: bool) -> FlowOverview:
    """Describe a flow. Raises: RaftqError, MalformedTask.

    A worker records successes in bulk, so the queues are asked too. A user who may not send to them
    sees only what the journal has.
    """
    if has_succeeded:  # Its journal may have been removed.
        return plan_overview(plan, "succeeded")
    state = journal.state
    members = members_of(journal, plan)
    user = await journal.client.whoami()  # A refused request would fill the audit trail.
    queues = dict.fromkeys(member.queue for member in members)
    unasked = [queue for queue in queues if not user.may("send", queue)]
    members = [member for member in members if member.queue not in unasked]
    statuses = await statuses_of(journal, members)
    if state.death is not None:
        # These have failed, but were acknowledged, so their queues show successes.
        acknowledged = set(state.death.acknowledged) - state.succeeded
        statuses |= dict.fromkeys(acknowledged, MessageStatus("dead"))
    failing = [each for each in members if _has_failed(statuses[each.number], state)]
    unfinished = [each for each in members if statuses[each.number].state in UNFINISHED]
    unfinished.sort(key=lambda each: statuses[each.number].state != "in_flight")
    recorded = {each.id: each for each in state.death.failed} if state.death else {}
    failed = [
        recorded.get(str(member.id))
        or FailedMember(
            id=str(member.id),
            task=member.planned.abridged_call.task,
            reason=statuses[member.number].reason,
            error=statuses[member.number].error,
        )
        for member in failing[:_MEMBERS_MAX]
    ]
    return FlowOverview(
        steps=[_step(plan, index + 1, step, state, statuses) for index, step in enumerate(plan.steps)],
        failed=failed or list(recorded.values())[:_MEMBERS_MAX],
        unfinished=[
            UnfinishedMember(str(each.id), each.planned.abridged_call.task, state_of(statuses[each.number]))
            for each in unfinished[:_MEMBERS_MAX]
        ],
        on_failure=_on_failure_of(plan),
        problem=state.problem,
        is_aborted=state.is_aborted,
        unasked_queues=unasked,
    )


async def has_begun(client: BaseClient[Any], flow: JobId) -> bool:
    """Return whether a flow may have members, which would outlive its plan. Raises: RaftqError."""
    with suppress(QueueNotFound):
        return (await FlowJournal.open(client, flow)).state != FlowState()
    return False


def holds_plan(job: SeenJob) -> bool:
    """Return whether the job is a flow, so that its body is a plan."""
    return is_flow(job.place.queue, job.call.task)


def listed_arguments(job: SeenJob) -> str:
    """Return the text between a job's parentheses in a list. For a flow, it sums up the plan."""
    if holds_plan(job):
        with suppress(MalformedTask, NewerPlan):
            return _summary(decode_plan(job.held.message.body))
    return arguments_text(job.call)


def _summary(plan: FlowPlan) -> str:
    calls = counted(len(plan.calls), "call", grouped=True)
    steps = counted(len(plan.step_sizes), "step", grouped=True)
    if not plan.calls:
        return calls
    return f"{calls} in {steps}, ending with {plan.calls[-1].abridged_call.task}"


def _on_failure_of(plan: FlowPlan) -> str | None:
    return None if plan.on_failure is None else plan.on_failure.abridged_call.task


def _tasks_of(plan: FlowPlan, members: range) -> dict[str, int]:
    return dict(Counter(plan.calls[member].abridged_call.task for member in members))


def _has_failed(status: MessageStatus, state: FlowState) -> bool:
    """Return whether a member has failed. One that the flow's own abort has stopped has not."""
    if state.is_aborted and status.reason == CANCELLED:
        return False
    return status.state in {"dead", "discarded"}


def _step(
    plan: FlowPlan, number: int, members: range, state: FlowState, statuses: Mapping[int, MessageStatus]
) -> StepOverview:
    known = [statuses[member] for member in members if member in statuses]
    recorded = sum(member in state.succeeded for member in members)
    succeeded = recorded + sum(status.state == "acked" for status in known)
    failed = sum(_has_failed(status, state) for status in known)
    is_present = recorded < len(members) and members.start <= len(state.succeeded)
    is_unfinished = any(status.state in UNFINISHED for status in known)
    step_state: StepState = "pending"
    if is_present and state.death is not None and members.start <= state.succeeded_at_death:
        step_state = "running" if is_unfinished else "failed"
        if not known:
            failed = len(state.death.failed)
    elif succeeded == len(members):
        step_state = "succeeded"
    elif is_present and state.is_aborted and not is_unfinished:
        step_state = "aborted"
    elif len(state.unsent(members)) < len(members) or (is_present and state.intent is not None):
        step_state = "failed" if failed and not is_unfinished else "running"
    return StepOverview(
        number=number,
        state=step_state,
        tasks=_tasks_of(plan, members),
        calls=len(members),
        succeeded=succeeded,
        failed=failed,
    )
