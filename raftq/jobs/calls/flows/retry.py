"""Prepares the retry of a dead flow, for `raftq job retry` and the dashboard.

The flow's members, the jobs that it has sent, are redriven if they are dead. A `Retried` record in the flow's
journal (its log of progress) lists those that must be sent anew, and those that have a new position. The caller
then redrives the flow itself. If this is interrupted, the flow stays dead, and the retry can be repeated.

`plan_retry` only reads, so that the caller can check the grants before `prepare_retry` writes.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from raftq import AsyncClient, Receipt
from raftq.base.endings import FORMER_DEAD_LETTERS, FORWARDED
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.client.internal.call_results import UNFINISHED
from raftq.errors import Conflict, JobNotFound
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.flows.flow_journal import FlowJournal, MemberReceipts, Retried
from raftq.jobs.calls.flows.flow_plan import NewerPlan, decode_plan
from raftq.jobs.calls.flows.members import (
    FlowMember,
    by_queue,
    confirmed,
    find_in_doubt,
    is_sent_by,
    members_of,
    statuses_of,
)
from raftq.jobs.calls.format import MalformedTask
from raftq.jobs.calls.forwarded import grants_to_return
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.job_summary import MessageLocation, SeenJob
from raftq.jobs.calls.scan import JobScan
from raftq.worker.grants import NeededGrant

RetryJobs = Callable[[Sequence[SeenJob]], Awaitable[dict[JobId, JobId]]]
"""Retries dead jobs, and returns the new ids of those that have returned from a dead-letter queue."""


@dataclass(slots=True)
class FlowRetry:
    """What the retry of a dead flow will do with its members."""

    journal: FlowJournal
    dead: list[FlowMember] = field(default_factory=list)
    """Those to redrive."""
    forwarded: list[tuple[FlowMember, SeenJob]] = field(default_factory=list)
    """Those in a dead-letter queue or back from one, each with its job."""
    gone: list[FlowMember] = field(default_factory=list)
    """Those to send anew."""
    found: list[FlowMember] = field(default_factory=list)
    """Those that are in their queues, although the journal has no receipt."""

    @property
    def grants(self) -> list[NeededGrant]:
        """The grants that `prepare_retry` uses."""
        needed = [NeededGrant("send", self.journal.log.name)]
        needed += [NeededGrant("manage", each.queue, DEFAULT_SUBSCRIPTION) for each in self.dead]
        for _, job in self.forwarded:
            if job.state == "dead" and not job.is_gone:
                needed += grants_to_retry(job)
        return needed


def grants_to_retry(job: SeenJob) -> list[NeededGrant]:
    """Return the grants that make a dead job's own message ready again."""
    if job.dead_letter_queue is None:
        return [NeededGrant("manage", job.place.queue, DEFAULT_SUBSCRIPTION)]
    return grants_to_return(holder=job.dead_letter_queue, queue=job.place.queue)


async def plan_retry(client: AsyncClient, flow: SeenJob) -> FlowRetry | None:
    """Find out what a dead flow's members need, if anything, and change nothing. Raises: RaftqError."""
    try:
        plan = decode_plan(flow.held.message.body)
        journal = await FlowJournal.open(client, flow.id)
        # No worker may have recorded the flow's death, or its retry may be prepared already.
        if journal.state.death is None:
            return None
        # The worker that gave up on these may have been unable to look. They must not be sent again.
        found = await find_in_doubt(journal, plan)
        retry = await _sort_members(client, journal, members_of(journal, plan) + found)
        retry.found = found
        return retry
    except MalformedTask, NewerPlan:
        return None  # A worker decides what becomes of such a flow.


async def _sort_members(client: AsyncClient, journal: FlowJournal, members: list[FlowMember]) -> FlowRetry:
    assert journal.state.death is not None
    statuses = await statuses_of(journal, members)
    retry = FlowRetry(journal)
    dead: list[FlowMember] = []
    forwarded: list[FlowMember] = []
    acknowledged = set(journal.state.death.acknowledged)  # Their queues show successes.
    for member in members:
        status = statuses[member.number]
        if status.reason == FORWARDED or status.state == "unknown":
            forwarded.append(member)  # A forgotten job may be in the dead-letter queue too.
        # A former dead letter was forwarded or purged, so it cannot be redriven.
        elif status.state == "dead" and status.reason not in FORMER_DEAD_LETTERS:
            dead.append(member)
        elif member.number in acknowledged or status.state not in {"acked", *UNFINISHED}:
            # The worker first checks whether the member has succeeded since.
            retry.gone.append(member)
    retry.dead = await confirmed(journal, dead)
    redriven = {member.number for member in retry.dead}
    retry.gone += [member for member in dead if member.number not in redriven]
    for queue, own in by_queue(forwarded).items():
        jobs = await _find_forwarded(client, queue, own) if await journal.queues.has(queue) else {}
        for member in own:
            job = jobs.get(member.id)
            if job is not None and is_sent_by(journal.flow, job.call):
                retry.forwarded.append((member, job))
            else:
                retry.gone.append(member)
    return retry


async def prepare_retry(client: AsyncClient, retry: FlowRetry, retry_jobs: RetryJobs) -> None:
    """Let a dead flow go on from its failed members once it is redriven. Raises: RaftqError."""
    for queue, own in by_queue(retry.dead).items():
        await client.redrive(queue, offsets=[member.receipt for member in own])
    moved, lost = await _return_forwarded(client, retry.forwarded, retry_jobs)
    resend = {member.number for member in retry.gone + lost}
    found = {each.number: each.receipt for each in retry.found if each.number not in resend}
    await _record_retry(retry.journal, sorted(resend), found | moved)


async def _record_retry(journal: FlowJournal, resend: list[int], moved: dict[int, Receipt]) -> None:
    """Append the retry, unless another has come first. Workers may record successes meanwhile."""
    retries = journal.state.retries
    while journal.state.retries == retries:
        succeeded = journal.state.succeeded
        copies = {member: each for member, each in moved.items() if member not in succeeded}
        try:
            await journal.append(Retried(resend=resend, moved=MemberReceipts.of(copies)))
        except Conflict:
            await journal.read()


async def _return_forwarded(
    client: AsyncClient, forwarded: list[tuple[FlowMember, SeenJob]], retry_jobs: RetryJobs
) -> tuple[dict[int, Receipt], list[FlowMember]]:
    """Retry members that are in a dead-letter queue. Return their copies' receipts, and those not found."""
    finder = JobFinder(client)
    new_ids = await retry_jobs([job for _, job in forwarded if job.state == "dead"])
    copies: dict[int, Receipt] = {}
    lost: list[FlowMember] = []
    for member, found in forwarded:
        job: SeenJob | None = found
        if new := new_ids.get(found.id):
            job = await finder.at(MessageLocation(new.queue, new.partition, new.offset))
        if job is None:
            lost.append(member)
        elif job.dead_letter_queue is None:
            copies[member.number] = job.held.receipt
    return copies, lost


async def _find_forwarded(client: AsyncClient, queue: str, members: list[FlowMember]) -> dict[JobId, SeenJob]:
    """Find each member in the dead-letter queue, or else the copy that an earlier retry has sent."""
    wanted = {member.id for member in members}
    jobs: dict[JobId, SeenJob] = {}
    queues = await client.list_queues()
    if queue not in {each.name for each in queues}:
        return jobs
    scan = JobScan(client)
    legs = await scan.forwarded_legs(queue)
    for leg in legs:  # One for each partition of the dead-letter queue.
        async for found in scan.walk(leg):
            jobs |= {job.id: job for job in found.jobs if job.id in wanted}
    finder = JobFinder(client)
    for member in members:
        if legs and member.id not in jobs:
            with suppress(JobNotFound):
                job = (await finder.by_id(member.id)).seen
                if job is not None and _can_still_count(job):
                    jobs[member.id] = job
    return jobs


def _can_still_count(job: SeenJob) -> bool:
    return not job.is_gone and job.state not in {"cancelled", "discarded", "unknown"}
