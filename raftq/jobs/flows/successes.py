"""Finds out how a flow's jobs have ended, and copies the successes to the flow's journal.

A flow is a workflow of jobs, and the journal is the log of its progress. A success must be there before the
result log drops it, or a retry would run that member again. A running flow's runner does the copying. A dead
flow has none, but its members can still succeed, so every worker also checks the dead flows.

An ack alone is no success, because a task or middleware can acknowledge a job that still runs, or has raised.
It counts only for a task that another program runs, which stores no outcome.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from raftq import MessageStatus, QueueSummary
from raftq.base.limits import MIB
from raftq.base.task_groups import together
from raftq.client.internal.message_walk import MessageWalker
from raftq.client.internal.requests import BaseClient
from raftq.errors import MessageTooLarge, RaftqError
from raftq.jobs.calls.flows.journal import FlowJournal, now
from raftq.jobs.calls.flows.members import FlowMember, members_of, statuses_of
from raftq.jobs.calls.flows.plan import FlowPlan, NewerPlan, decode_plan
from raftq.jobs.calls.flows.state import FailedMember, Succeeded
from raftq.jobs.calls.format import MalformedTask, decode
from raftq.jobs.calls.ids import JobId
from raftq.jobs.calls.job_logs import ApplicationInfo
from raftq.jobs.calls.job_state import needs_records
from raftq.jobs.calls.log_names import FLOWS_QUEUE
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.flows.endings import NO_RECORD, any_success, ending_of
from raftq.jobs.flows.records import StepRecords
from raftq.jobs.flows.sending import TargetQueues
from raftq.jobs.on_failure import call_bytes_max
from raftq.jobs.outcomes import UNFINISHED, JobOutcome

_READS_AT_ONCE: Final = 256
_APPEND_BYTES: Final = 1 * MIB


@dataclass(slots=True)
class RemainingMembers:
    """The members of a step that have not succeeded."""

    unfinished: list[FlowMember] = field(default_factory=list)
    unrecorded: list[FlowMember] = field(default_factory=list)
    """The members that were acknowledged, but have no stored outcome."""
    failed: list[FailedMember] = field(default_factory=list)
    acknowledged: list[int] = field(default_factory=list)
    """The numbers of the failed and unrecorded members that their queues count as successes."""


class FlowSuccesses:
    """Adds one flow's successes to its journal, as deferred records. Its methods raise `RaftqError`."""

    def __init__(self, journal: FlowJournal, plan: FlowPlan, targets: TargetQueues, results: ResultLog) -> None:
        self.journal = journal
        self._plan = plan
        self._targets = targets
        self._results = results
        self.scan = StepRecords(journal.client, results.name)  # For a step with many members.
        self.last: JobOutcome | None = None
        """The outcome of the flow's last call, which the journal may have had to shorten."""
        self.checked_at = 0.0
        """When all successes so far were last recorded."""

    def members(self) -> list[FlowMember]:
        """Return the members that are sent, and have not succeeded."""
        return members_of(self.journal, self._plan)

    async def save(self) -> None:
        """Append the successes so far of a flow that no runner advances. None may follow for days."""
        self.scan.end()
        await self.journal.read()
        await self.record_ended()
        if self.journal.state.death is not None:
            await self.record_unplaced(self.journal.state.in_doubt)
        await self.journal.flush()

    async def record_ended(self) -> RemainingMembers:
        """Record the members that have succeeded, and return the others."""
        asked_at = now(self.journal.client)
        members = self.members()
        await self._targets.require_grants(members)
        statuses = await statuses_of(self.journal, members)
        rest = RemainingMembers([each for each in members if statuses[each.number].state in UNFINISHED])
        ended = [each for each in members if statuses[each.number].state not in UNFINISHED]
        if ended:
            await self.scan.catch_up()
        for start in range(0, len(ended), _READS_AT_ONCE):
            part = ended[start : start + _READS_AT_ONCE]
            outcomes = {}
            for member, ending in zip(part, await self._endings(part, statuses), strict=True):
                if isinstance(ending, FailedMember):
                    rest.failed.append(ending)
                elif ending.state == NO_RECORD and not self._is_ack_enough(member):
                    rest.unrecorded.append(member)
                else:
                    outcomes[member.number] = ending
                    continue
                if statuses[member.number].state == "acked":
                    rest.acknowledged.append(member.number)
            await self._record(outcomes)
        self.checked_at = asked_at
        return rest

    def _is_ack_enough(self, member: FlowMember) -> bool:
        """Return whether another program runs the task. A worker that lacks its queue cannot know that."""
        tasks, planned = self._targets.tasks, member.planned
        if self.journal.state.death is not None:  # The outcome may have expired, and been its cause.
            return False
        return planned.queue in tasks.declared_queues() and tasks.get(planned.call.task) is None

    async def _endings(
        self, members: Sequence[FlowMember], statuses: Mapping[int, MessageStatus]
    ) -> list[JobOutcome | FailedMember]:
        ids = {member.number: member.id for member in members}
        wanted = [number for number in ids if needs_records(statuses[number])]
        records = {number: self.scan.take(ids[number].token) for number in wanted}
        unread = [number for number in wanted if not records[number]]
        found = await together(self._results.read(ids[number].token) for number in unread)
        records.update(zip(unread, found, strict=True))
        return [
            ending_of(str(ids[number]), planned.call, statuses[number], records.get(number, []))
            for number, planned, *_ in members
        ]

    async def record_unplaced(self, members: Sequence[int]) -> None:
        """Record the successes among members of one step whose positions the journal lacks."""
        for start in range(0, len(members), _READS_AT_ONCE):
            part = members[start : start + _READS_AT_ONCE]
            calls = [self._plan.calls[member].call for member in part]
            records = await together(self._results.read(call.id or "") for call in calls)
            found = zip(part, map(any_success, calls, records), strict=True)
            await self._record({member: each for member, each in found if each is not None})

    async def _record(self, outcomes: Mapping[int, JobOutcome]) -> None:
        """Record successes of one step with their results, in parts that fit one append."""
        parts: list[dict[int, bytes]] = []
        bytes_left = 0
        size_max = call_bytes_max(self.journal.log.config)
        for member, outcome in outcomes.items():
            result = outcome.encode()
            if len(result) > size_max:
                error = MessageTooLarge("it exceeds the max_message_bytes of the journal of flows")
                result = outcome.encode_short(error)
            if len(result) > bytes_left:
                parts.append({})
                bytes_left = _APPEND_BYTES
            parts[-1][member] = result
            bytes_left -= len(result)
        secret_of = await self._secrets_in(outcomes)
        for part in parts:
            step = self._plan.step_of(min(part))
            await self.journal.defer(Succeeded(members=list(part)), step=step, results=part, secret_of=secret_of)
        self.last = outcomes.get(len(self._plan.calls) - 1, self.last)

    async def _secrets_in(self, outcomes: Mapping[int, JobOutcome]) -> dict[int, str | None]:
        """Return, by member, the queue whose key must encrypt its result. An encrypted journal needs none."""
        if self.journal.log.config.get("encrypted"):
            return {}
        exposure = self._targets.exposure
        return {member: await exposure.secret_of(self._plan, member, each) for member, each in outcomes.items()}


async def save_dead_flows(
    client: BaseClient[Any],
    application: ApplicationInfo,
    journal_log: QueueSummary,
    targets: TargetQueues,
    results: ResultLog,
) -> None:
    """Append the successes of all dead flows. Several workers may do so at once. Raises: RaftqError."""
    queue = await client.describe_queue(application.prefix + FLOWS_QUEUE)
    if not queue.dead:
        return
    plans = await MessageWalker.open(client, queue.name)
    for row in queue.partitions[: plans.partitions]:
        offsets = range(row.next_offset)
        pages = plans.walk(row.partition, offsets, tried="dead", keeps=lambda each: each.state == "dead")
        async for page in pages:
            for message in (each.message for each in page.found):
                # Another worker or the next pass may be able to do it.
                with suppress(RaftqError, MalformedTask, NewerPlan):
                    flow = JobId.of(decode(message.body), message)
                    journal = FlowJournal(client, application, journal_log, flow)
                    await FlowSuccesses(journal, decode_plan(message.body), targets, results).save()
