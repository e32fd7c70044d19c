"""Aborts a flow and its members, which are the jobs that it has sent.

The flow itself is one message, its plan, and its progress is recorded in a log, the journal.

Rules:
1. The journal gets the abort first. From then on no step begins, and a worker finishes the abort even
   if the process that requested it dies.
2. The plan is cancelled last, and only once every member is known. Without it, nobody would stop the others.
3. Members whose send is not recorded are searched for in their queues, or they could start. A worker finds them
   by a resend too, but that needs space in the queue, and is impossible after half the dedup window.
4. The grants are checked before the journal gets the abort. A refusal after that, as for a member that has
   started meanwhile, leaves the rest to a worker, because the abort stands.

The flow's worker needs no signal. It waits for a member, and so wakes when that member has stopped.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq import MessageStatus, Receipt
from raftq.base.backoff import Backoff
from raftq.base.call_errors import after_effect
from raftq.base.endings import CANCELLED
from raftq.base.task_groups import at_most
from raftq.client.internal.call_results import UNFINISHED
from raftq.client.internal.stored_messages import read_stored
from raftq.errors import AccessDenied, Conflict, QueueNotFound, RaftqError
from raftq.jobs.calls.aborts import AbortState, abort, abort_log, grants_to_abort
from raftq.jobs.calls.flows.flow_journal import Aborted, FlowJournal
from raftq.jobs.calls.flows.flow_plan import FlowPlan
from raftq.jobs.calls.flows.members import (
    FlowMember,
    by_queue,
    confirmed,
    find_in_doubt,
    members_of,
    record_found,
    statuses_of,
)
from raftq.jobs.calls.job_logs import JobRef
from raftq.worker.grants import NeededGrant, require_grants

_LOOK_SECONDS: Final = Backoff(first=0.02, limit=0.25)
_ABORTS_AT_ONCE: Final = 32


async def abort_flow(journal: FlowJournal, plan: FlowPlan, receipt: Receipt, *, seconds: float | None) -> AbortState:
    """Abort the flow with this receipt, and wait up to `seconds` for it to stop. Raises: RaftqError."""
    [status] = await journal.client.message_status(journal.flow.queue, receipt)
    if status.state not in UNFINISHED:
        return "cancelled" if status.reason == CANCELLED else "ended"
    needed = await grants_to_abort_flow(journal, plan)
    await require_grants(journal.client, "aborting this flow", needed)
    while not journal.state.is_aborted:
        try:
            await journal.append(Aborted())
        except Conflict:
            await journal.read()
    with after_effect(), suppress(AccessDenied):
        return await _finish_abort(journal, plan, receipt, seconds=seconds)
    return "requested"


async def grants_to_abort_flow(journal: FlowJournal, plan: FlowPlan) -> list[NeededGrant]:
    """Return the grants that the abort of an unfinished flow would use now. Raises: RaftqError."""
    needed = [NeededGrant("send", journal.flow.queue)]
    if not journal.state.is_aborted or journal.state.in_doubt:
        needed.append(NeededGrant("send", journal.log.name))
    members = members_of(journal, plan) + await find_in_doubt(journal, plan)
    unfinished, statuses = await unfinished_among(journal, members)
    log = abort_log(journal.client, journal.application)
    for queue, own in by_queue(unfinished).items():
        is_running = any(statuses[member.number].state == "in_flight" for member in own)
        needed += await grants_to_abort(log, queue, is_running=is_running)
    return needed


async def _finish_abort(journal: FlowJournal, plan: FlowPlan, receipt: Receipt, *, seconds: float | None) -> AbortState:
    await stop_members(journal, plan)
    await stop_members_in_doubt(journal, plan)
    state = await _try_to_cancel(journal, plan, receipt)
    pauses = _LOOK_SECONDS.pauses()
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while state == "requested":
                await asyncio.sleep(next(pauses))
                try:
                    state = await _try_to_cancel(journal, plan, receipt)
                except RaftqError as error:
                    if not error.retriable:
                        raise
    return state


async def _try_to_cancel(journal: FlowJournal, plan: FlowPlan, receipt: Receipt) -> AbortState:
    """Cancel the plan, unless a worker is running the flow or some members may be unknown (rule 2)."""
    client, queue = journal.client, journal.flow.queue
    [status] = await client.message_status(queue, receipt)
    if status.state not in UNFINISHED:
        return "cancelled" if status.reason == CANCELLED else "ended"
    if status.state == "in_flight":
        return "requested"
    await journal.read()
    if journal.state.intent is not None:  # A send has begun, and its outcome is not recorded.
        return "requested"
    await stop_members(journal, plan)
    return "cancelled" if await client.cancel(queue, receipt, ready=True) else "requested"


async def stop_members(journal: FlowJournal, plan: FlowPlan) -> None:
    """Cancel the waiting members, and request the abort of the running ones. Raises: RaftqError."""
    await _stop(journal, members_of(journal, plan))


async def stop_members_in_doubt(journal: FlowJournal, plan: FlowPlan) -> None:
    """Record and stop the members in doubt, as far as they can be found (rule 3). Raises: RaftqError."""
    found = await find_in_doubt(journal, plan)
    with suppress(Conflict):  # A worker is at it too.
        await record_found(journal, found)
    await _stop(journal, found)


async def unfinished_among(
    journal: FlowJournal, members: list[FlowMember]
) -> tuple[list[FlowMember], dict[int, MessageStatus]]:
    """Return the members that are unfinished and truly the flow's, and the statuses of all."""
    statuses = await statuses_of(journal, members)
    unfinished = [member for member in members if statuses[member.number].state in UNFINISHED]
    return await confirmed(journal, unfinished), statuses


async def _stop(journal: FlowJournal, members: list[FlowMember]) -> None:
    client = journal.client
    unfinished, before = await unfinished_among(journal, members)
    # A member that has been delivered needs an abort record, because an attempt may still be running.
    undelivered = [member for member in unfinished if not before[member.number].delivery_count]
    for queue, own in by_queue(undelivered).items():
        with suppress(QueueNotFound):
            await client.cancel(queue, [member.receipt for member in own], ready=True)
    after = await statuses_of(journal, unfinished)
    remaining = [member for member in unfinished if after[member.number].state in UNFINISHED]
    await at_most(_ABORTS_AT_ONCE, (_abort_member(journal, member) for member in remaining))


async def _abort_member(journal: FlowJournal, member: FlowMember) -> None:
    client, receipt = journal.client, member.receipt
    with suppress(QueueNotFound):
        stored = await read_stored(client, member.queue, partition=receipt.partition, offset=receipt.offset)
        job = None if stored is None else JobRef.of_message(stored.message)
        if job is not None:
            await abort(abort_log(client, journal.application), job, receipt, seconds=0)
