"""Finds the stored work that the new code could not take, for the pre-deploy check (`--check`).

`gather` feeds it the messages, and `assess` asks for one finding per task and kind of incompatibility.

- `Backlog` groups a queue's unfinished jobs by why they could not run.
- `FlowBacklog` does so for the calls that unfinished and dead flows have yet to make. A flow's message lists all its
  calls, and its journal records which were enqueued and which succeeded.
- `ResultBacklog` finds the stored results that could not be read. Nothing says whether a program will still ask for a
  result, so such a result is only a note. It is a problem if a flow has yet to hand it to its next step.
"""

import re
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any, ClassVar, Final, NamedTuple

from raftq import QueueDescription, QueueSummary
from raftq.base.endings import FORMER_DEAD_LETTERS
from raftq.base.env.threads import offload
from raftq.base.task_groups import at_most
from raftq.base.text.quantities import counted
from raftq.base.text.shell_commands import quoted, raftq_command
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker, WalkedMessage
from raftq.errors import RaftqError
from raftq.jobs.calls.flows.flow_journal import FlowJournal, FlowState
from raftq.jobs.calls.flows.flow_plan import FlowPlan, NewerPlan, PlannedCall, decode_plan
from raftq.jobs.calls.format import Call, MalformedTask, decode
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.checking.deployment import Deployment, Incompatibility
from raftq.jobs.core.app_settings import application_with
from raftq.jobs.core.findings import Finding, Kind

_GROUPS_MAX: Final = 200
"""Names come from messages, so there can be as many as jobs. Further tasks share one group."""

_OTHER_TASKS: Final = "other tasks"
_PLAIN_NAME: Final = re.compile(r"\w[\w.:/<>-]{0,199}")
"""Only such a name goes into a command, because any sender can choose one."""

_JOURNALS_AT_ONCE: Final = 16
_NEWER: Final = Incompatibility("problem", "jobs", "its plan needs a later release of raftq", "Deploy that release")


@dataclass(slots=True)
class IncompatibleJobs:
    """The jobs of one task that have the same kind of incompatibility, and the id of the first."""

    task: str
    misfit: Incompatibility
    first_id: str
    count: int = 0


@dataclass
class Backlog:
    """The tally of one queue's jobs. `total` counts its unfinished jobs when the check began."""

    queue: str
    total: int = 0
    read: int = 0
    unreadable: int = 0
    refusal: str = ""
    """Why the reading has not begun, or has ended early."""
    must_be_read: bool = True
    """Whether the worker may have to run the jobs. Unread ones then fail the check."""
    has_promised_result: bool = False
    is_outbox: bool = False
    """Whether the jobs are rows of Django's outbox that have yet to be sent to the queue."""
    is_encrypted: bool = False
    """Whether the queue is, so that no finding may quote an argument."""
    _malformed: int = 0
    _groups: dict[tuple[str, str, str], IncompatibleJobs] = field(default_factory=dict)

    def add(self, messages: Iterable[BaseMessage], deployment: Deployment) -> None:
        for message in messages:
            self.add_body(message.body, deployment, partial(JobId.of, message=message))

    def add_body(self, body: bytes, deployment: Deployment, id_of: Callable[[Call], object]) -> None:
        self.read += 1
        # A dead job that is retried meanwhile was not counted.
        self.total = max(self.total, self.read)
        try:
            call = decode(body)
        except MalformedTask:
            self._malformed += 1
            return
        misfit = deployment.misfit(deployment.settings.queue_name(self.queue), call)
        is_own_task = misfit is None or misfit.name == "arguments"
        if is_own_task:
            self.has_promised_result |= deployment.promises_result(call)
        if misfit is not None:
            shown = misfit.without_values() if self.is_encrypted else misfit
            self._count(call.task, shown, str(id_of(call)))

    @property
    def _location(self) -> str:
        return f"the outbox for {self.queue!r}" if self.is_outbox else f"the queue {self.queue!r}"

    def _count(self, task: str, misfit: Incompatibility, job_id: str) -> IncompatibleJobs:
        is_new = (task, misfit.kind, misfit.name) not in self._groups
        if is_new and len(self._groups) >= _GROUPS_MAX:
            task = _OTHER_TASKS
        new = IncompatibleJobs(task, misfit, job_id)
        group = self._groups.setdefault((task, misfit.kind, misfit.name), new)
        group.count += 1
        return group

    def findings(self) -> Iterator[Finding]:
        for group in self._groups.values():
            yield self._finding(group)
        if self._malformed:
            text = (
                f"{self._location} has {counted(self._malformed, 'message', grouped=True)} "
                "without a call of a task, which no version of the code can run"
            )
            yield Finding("note", "not_a_job", self.queue, text)
        unread: Kind = "problem" if self.must_be_read else "unchecked"
        if self.unreadable:
            jobs = counted(self.unreadable, "job", grouped=True)
            text = f"{jobs} in the queue {self.queue!r} cannot be decrypted or decoded"
            remedy = (
                "Give the check and the worker every encryption key that senders have used. "
                "A worker exits at a job whose key it lacks"
            )
            yield Finding(unread, "jobs", self.queue, text, remedy)
        if self.refusal:
            text = f"the jobs in {self._location} cannot be read: {self.refusal}"
            yield Finding(unread, "jobs", self.queue, text, self._grant_remedy())

    def _grant_remedy(self) -> str:
        if self.is_outbox or not self.must_be_read:
            return ""
        return f"Check with a login that has the permission receive on {self.queue!r}"

    def _finding(self, group: IncompatibleJobs) -> Finding:
        misfit = group.misfit
        text = (
            f"{self._location} has {counted(group.count, 'job', grouped=True)} of "
            f"{group.task:.200}, such as {quoted(group.first_id)}: {misfit.reason}"
        )
        remedy = misfit.remedy
        if misfit.kind == "problem" and not self.is_outbox and _PLAIN_NAME.fullmatch(group.task):
            cancel = raftq_command("job cancel", options=["--queue", self.queue, "--task", group.task])
            remedy += f". Or drop all waiting jobs of the task with `{cancel}`"
        return Finding(misfit.kind, misfit.name, self.queue, text, remedy)


@dataclass
class OptionalBacklog(Backlog):
    """The tally of what the new code reads only on request, such as a queue's dead jobs. It gives only notes."""

    noun: ClassVar[str] = "dead job"

    def findings(self) -> Iterator[Finding]:
        for group in self._groups.values():
            misfit = group.misfit
            if misfit.kind == "problem":
                text = (
                    f"{self._location} has {counted(group.count, self.noun, grouped=True)} of "
                    f"{group.task:.200}, such as {quoted(group.first_id)}, that this code "
                    f"could not use: {misfit.reason}"
                )
                yield Finding("note", misfit.name, self.queue, text)
        if reason := self.refusal or (self.unreadable and "they cannot be decrypted or decoded"):
            text = f"{self.noun}s in {self._location} are not checked: {reason}"
            yield Finding("note", "jobs", self.queue, text)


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


@dataclass
class ResultBacklog(OptionalBacklog):
    """The tally of the result log, or of the journal of flows, which has copies of their members' results."""

    noun = "result"

    by_call: dict[str | None, Incompatibility] = field(default_factory=dict)
    """By a call's id, why its result cannot be read. The results of one task share the first one's reason."""

    async def read_from(self, client: BaseClient[Any], deployment: Deployment) -> None:
        """Read the whole log. Raises: RaftqError."""
        records = await MessageWalker.open(client, self.queue)
        for partition in range(records.partitions):
            offsets = await records.retained(partition)
            rows = [MessageStateRange(offsets.start, offsets.stop, "unknown")] if offsets else []
            async for step in records.read(partition, rows):
                self.unreadable += step.unreadable
                # Validators and imports are the application's code, which may block or use this client.
                await offload(self._add_records, step.found, deployment)

    def _add_records(self, found: Iterable[WalkedMessage], deployment: Deployment) -> None:
        for held in found:
            # In the journal, a line with the member's number comes first.
            record = held.message.body.rpartition(b"\n")[2]
            if result := deployment.unreadable_result(record, is_encrypted=self.is_encrypted):
                group = self._count(result.task, result.misfit, result.job_id)
                self.by_call[result.call_id] = group.misfit
