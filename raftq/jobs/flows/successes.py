"""Copies the successes of a flow's jobs (its members) to the flow's journal, before the result log drops them.

A flow is a workflow of jobs, and the journal is the log of its progress. A running flow's runner does the copying.
A dead flow has no runner, but its members can still succeed, as when one is retried on its own. So every
worker also checks the dead flows. A retry after `results_ttl` would otherwise run those members again.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from raftq.calls.flows.journal import FlowJournal
from raftq.calls.flows.members import members_of, statuses_of
from raftq.calls.flows.plan import FlowPlan, NewerPlan, decode_plan
from raftq.calls.flows.state import Succeeded
from raftq.calls.format import MalformedTask, decode
from raftq.calls.ids import JobId
from raftq.calls.job_logs import ApplicationInfo
from raftq.calls.log_names import FLOWS_QUEUE
from raftq.client.client import BaseClient
from raftq.client.message import BaseMessage
from raftq.client.message_walk import MessageWalker
from raftq.client.results import QueueSummary
from raftq.errors import MessageTooLarge, RaftqError
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.flows.endings import NO_RECORD, any_success, ending_of, needs_records
from raftq.jobs.flows.sending import TargetQueues
from raftq.jobs.on_failure import call_bytes_max
from raftq.jobs.outcomes import JobOutcome
from raftq.limits import MIB
from raftq.task_groups import together

READS_AT_ONCE: Final = 256
_APPEND_BYTES: Final = 1 * MIB


async def append_successes(
    journal: FlowJournal, step: int, outcomes: Mapping[int, JobOutcome]
) -> None:
    """Append successes with their results, in parts that fit one append. Raises: RaftqError."""
    parts: list[dict[int, bytes]] = []
    bytes_left = 0
    size_max = call_bytes_max(journal.log.config)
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
    for part in parts:
        await journal.append_results(Succeeded(members=list(part)), step=step, results=part)


async def record_unplaced_successes(
    journal: FlowJournal, plan: FlowPlan, results: ResultLog, members: Sequence[int]
) -> None:
    """Record the successes among members of one step whose positions the journal lacks. Raises: RaftqError."""
    for start in range(0, len(members), READS_AT_ONCE):
        part = members[start : start + READS_AT_ONCE]
        calls = [plan.calls[member].call for member in part]
        records = await together(results.read(call.id or "") for call in calls)
        found = zip(part, map(any_success, calls, records), strict=True)
        outcomes = {member: each for member, each in found if each is not None}
        await append_successes(journal, plan.step_of(part[0]), outcomes)


class DeadFlows:
    """Records the successes of an application's dead flows. Several workers may do so at once without harm."""

    def __init__(
        self,
        client: BaseClient[Any],
        application: ApplicationInfo,
        targets: TargetQueues,
        results: ResultLog,
    ) -> None:
        self._client = client
        self._application = application
        self._targets = targets
        self._results = results

    async def record_successes(self, journal_log: QueueSummary) -> None:
        """Make one pass over the dead flows. Raises: RaftqError."""
        queue = await self._client.describe_queue(self._application.prefix + FLOWS_QUEUE)
        if not queue.dead:
            return
        plans = await MessageWalker.open(self._client, queue.name)
        for row in queue.partitions[: plans.partitions]:
            offsets = range(row.next_offset)
            pages = plans.walk(
                row.partition, offsets, tried="dead", keeps=lambda each: each.state == "dead"
            )
            async for page in pages:
                for plan in page.found:
                    # Another worker or the next pass may be able to do it.
                    with suppress(RaftqError, MalformedTask, NewerPlan):
                        await self._check_flow(journal_log, plan.message)

    async def _check_flow(self, journal_log: QueueSummary, message: BaseMessage) -> None:
        plan = decode_plan(message.body)
        if await self._targets.exposure.of_flow(plan, journal_log):
            return
        flow = JobId.of(decode(message.body), message)
        journal = FlowJournal(self._client, self._application, journal_log, flow)
        await journal.read()
        await self._record_placed(journal, plan)
        await record_unplaced_successes(journal, plan, self._results, journal.state.in_doubt)

    async def _record_placed(self, journal: FlowJournal, plan: FlowPlan) -> None:
        """Record only stored successes. A member that is merely acknowledged may have failed."""
        members = members_of(plan, journal.state.placed, self._application.prefix)
        for queue_name in dict.fromkeys(member.planned.queue for member in members):
            await self._targets.require_grant(queue_name)
        statuses = await statuses_of(journal, members)
        ended = [member for member in members if needs_records(statuses[member.number])]
        for start in range(0, len(ended), READS_AT_ONCE):
            part = ended[start : start + READS_AT_ONCE]
            found = await together(self._results.read(member.id.token) for member in part)
            outcomes = {}
            for member, records in zip(part, found, strict=True):
                status = statuses[member.number]
                ending = ending_of(str(member.id), member.planned.call, status, records)
                if isinstance(ending, JobOutcome) and ending.state != NO_RECORD:
                    outcomes[member.number] = ending
            await append_successes(journal, plan.step_of(part[0].number), outcomes)
