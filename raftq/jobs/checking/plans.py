"""Finds the calls that unfinished and dead flows have yet to make, and that the new code could not run.

It also finds the results that their next steps could not read. This is part of the pre-deploy check (`--check`).
A flow is a workflow of task calls: its message lists all of them, and its journal records which
were enqueued and which succeeded.
"""

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, NamedTuple

from raftq import QueueDescription, QueueSummary
from raftq.base.endings import FORMER_DEAD_LETTERS
from raftq.base.env.offload import offload
from raftq.base.task_groups import at_most
from raftq.base.text.plurals import counted
from raftq.client.internal.message_walk import MessageWalker, WalkedMessage
from raftq.client.internal.requests import BaseClient
from raftq.errors import RaftqError
from raftq.jobs.calls.flows.journal import FlowJournal
from raftq.jobs.calls.flows.plan import FlowPlan, NewerPlan, PlannedCall, decode_plan
from raftq.jobs.calls.flows.state import FlowState
from raftq.jobs.calls.format import MalformedTask, decode
from raftq.jobs.calls.ids import JobId
from raftq.jobs.checking.backlog import Backlog, IncompatibleJobs
from raftq.jobs.checking.deployment import Deployment, Incompatibility
from raftq.jobs.core.findings import Finding
from raftq.jobs.core.settings import application_with

_JOURNALS_AT_ONCE: Final = 16
_NEWER: Final = Incompatibility("unchecked", "jobs", "its plan needs a later release of raftq")


class _IncompatibleCalls(NamedTuple):
    """The calls of one flow that could not run, each with its task. `on_failure` has the number None."""

    flow: JobId
    is_dead: bool
    calls: list[tuple[int | None, str, Incompatibility]]
    results: list[tuple[list[int], str, Incompatibility]]
    """The results that could not be read, each after the members that get it as `previous`."""


@dataclass
class FlowBacklog(Backlog):
    """The tally of the queue of flows. A flow counts as one job, and a finding counts calls."""

    plain_queues: set[str] = field(default_factory=set)
    """A finding quotes arguments only of the calls for these queues."""
    unreadable_results: dict[str | None, Incompatibility] = field(default_factory=dict)
    """By the id of the call that has returned it."""

    async def read_from(
        self,
        client: BaseClient[Any],
        deployment: Deployment,
        queue: QueueDescription,
        journal: QueueSummary | None,
        report: Callable[[], None],
    ) -> None:
        """Read and check every flow. Without the `journal`, all calls count as pending. Raises: RaftqError."""
        application = application_with(deployment.settings)  # Its logs' prefix and encryption.

        async def count(found: _IncompatibleCalls) -> None:
            state = FlowState()
            if journal is not None:
                state = await _state_in(FlowJournal(client, application, journal, found.flow))
            self._count_pending(found, state)

        messages = await MessageWalker.open(client, queue.name)
        for each in queue.partitions:
            steps = messages.walk(
                each.partition,
                range(each.next_offset),
                tried=None,
                # Not the dead letters that have been forwarded or purged.
                keeps=lambda row: row.reason not in FORMER_DEAD_LETTERS,
            )
            async for step in steps:
                self.unreadable += step.unreadable
                # Validators and imports are the application's code, which may block or use this client.
                misfits = await offload(self._find_incompatible, step.found, deployment)
                await at_most(_JOURNALS_AT_ONCE, map(count, misfits))
                report()

    def _find_incompatible(self, plans: Iterable[WalkedMessage], deployment: Deployment) -> list[_IncompatibleCalls]:
        """Return the flows that have a call which could not run. Only their journals need to be read."""
        found = []
        for held in plans:
            self.read += 1
            self.total = max(self.total, self.read)
            try:
                found.append(self._misfits_of(held, deployment))
            except MalformedTask:
                self._malformed += 1
        return [each for each in found if each.calls or each.results]

    def _count_pending(self, found: _IncompatibleCalls, state: FlowState) -> None:
        """Count the calls that the flow has yet to send. An enqueued call is checked in its own queue."""
        if state.is_aborted:
            return
        for member, task, misfit in found.calls:
            # A member is a call's number in the plan, and it is placed once it is enqueued.
            is_under_way = member in state.placed and not found.is_dead
            if member not in state.succeeded and not is_under_way:
                self._count(task, misfit, str(found.flow))
        for readers, task, misfit in found.results:
            if not state.succeeded.issuperset(readers):
                self._count(task, misfit, str(found.flow))

    def _finding(self, group: IncompatibleJobs) -> Finding:
        misfit = group.misfit
        verb, noun = ("pass on", "result") if misfit.name == "result" else ("make", "call")
        text = (
            f"the flows in {self.queue!r} have yet to {verb} {counted(group.count, noun, grouped=True)} "
            f"of {group.task:.200}, such as the flow {group.first_id:.200}: {misfit.reason}"
        )
        remedy = misfit.remedy
        if misfit.kind == "problem":
            remedy += ". Or abort those flows, and purge the dead ones"
        return Finding(misfit.kind, misfit.name, self.queue, text, remedy)

    def _misfits_of(self, held: WalkedMessage, deployment: Deployment) -> _IncompatibleCalls:
        """Check every call of one flow's message, and its result. Raises: MalformedTask."""
        message = held.message
        own_call = decode(message.body)
        found = _IncompatibleCalls(JobId.of(own_call, message), held.detail.state == "dead", [], [])
        try:
            plan = decode_plan(message.body)
        except NewerPlan:
            return found._replace(calls=[(None, own_call.task, _NEWER)])
        calls: list[tuple[int | None, PlannedCall]] = list(enumerate(plan.calls))
        if plan.on_failure is not None:
            calls.append((None, plan.on_failure))
        for member, planned in calls:
            call = planned.call
            if misfit := deployment.planned_misfit(planned.queue, call):
                is_plain = deployment.settings.queue_prefix + planned.queue in self.plain_queues
                shown = misfit if is_plain else misfit.without_values()
                found.calls.append((member, call.task, shown))
        if self.unreadable_results:
            found.results.extend(self._results_of(plan, deployment.work.queue_names))
        return found

    def _results_of(
        self, plan: FlowPlan, queue_names: Container[str]
    ) -> Iterator[tuple[list[int], str, Incompatibility]]:
        """Yield the flow's unreadable results, with the members in these queues that could ask for them."""
        for step, next_step in pairwise(plan.steps):
            readers = [each for each in next_step if plan.calls[each].queue in queue_names]
            for call in (plan.calls[member].call for member in step):
                if misfit := self.unreadable_results.get(call.id):
                    yield readers, call.task, misfit


async def _state_in(journal: FlowJournal) -> FlowState:
    """Read a flow's state. An unreadable journal counts as empty, but an outage raises a `RaftqError`."""
    try:
        await journal.read()
    except RaftqError as error:
        if error.retriable:
            raise
    return journal.state
