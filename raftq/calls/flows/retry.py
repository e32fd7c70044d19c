"""Prepares the retry of a dead flow (a workflow), for `raftq job retry` and the dashboard.

The flow's members, the jobs that it has sent, are redriven if they are dead. A `Retried` record in the flow's
journal (its log of progress) lists those that must be sent anew, and those that have a new position. The caller
then redrives the flow itself. If this is interrupted, the flow stays dead, and the retry can be repeated.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from raftq.calls.finding import JobFinder
from raftq.calls.flows.journal import FlowJournal
from raftq.calls.flows.members import FlowMember, by_queue, members_of, statuses_of
from raftq.calls.flows.plan import NewerPlan, decode_plan
from raftq.calls.flows.state import MemberReceipts, Retried
from raftq.calls.format import MalformedTask
from raftq.calls.ids import JobId
from raftq.calls.scan import JobScan
from raftq.calls.seen import MessageLocation, SeenJob
from raftq.client.administration.message_status import UNFINISHED
from raftq.client.client import AsyncClient
from raftq.client.producing.receipts import Receipt
from raftq.client.results import require_complete
from raftq.endings import FORMER_DEAD_LETTERS, FORWARDED
from raftq.errors import Conflict, JobNotFound

RetryJobs = Callable[[Sequence[SeenJob]], Awaitable[dict[JobId, JobId]]]
"""Retries dead jobs, and returns the new ids of those that have returned from a dead-letter queue."""


async def prepare_retry(client: AsyncClient, flow: SeenJob, retry_jobs: RetryJobs) -> None:
    """Let a dead flow go on from its failed members once it is redriven. Raises: RaftqError."""
    try:
        plan = decode_plan(flow.held.message.body)
    except (MalformedTask, NewerPlan):
        return  # A worker decides what becomes of such a flow.
    journal = await FlowJournal.open(client, flow.id)
    death = journal.state.death
    if death is None:
        return  # No worker has recorded the flow's death, or its retry is prepared already.
    # `placed` has the receipts of the members that are sent, and have not succeeded.
    members = members_of(plan, journal.state.placed, journal.application.prefix)
    statuses = await statuses_of(client, members)
    dead: list[FlowMember] = []
    forwarded: list[FlowMember] = []
    gone: list[FlowMember] = []
    acknowledged = set(death.acknowledged)  # They failed, but their queues show successes.
    for member in members:
        status = statuses[member.number]
        if status.reason == FORWARDED or status.state == "unknown":
            forwarded.append(member)  # A forgotten job may be in the dead-letter queue too.
        # A former dead letter was forwarded or purged, so it cannot be redriven.
        elif status.state == "dead" and status.reason not in FORMER_DEAD_LETTERS:
            dead.append(member)
        elif status.state != "acked" and status.state not in UNFINISHED:
            gone.append(member)
        elif member.number in acknowledged:
            gone.append(member)  # The worker first checks whether the member has succeeded since.
    for queue, own in by_queue(dead).items():
        await client.redrive(queue, offsets=[member.receipt for member in own])
    moved: dict[int, Receipt] = {}
    for queue, own in by_queue(forwarded).items():
        copies, lost = await _return_forwarded(client, queue, own, retry_jobs)
        moved |= copies
        gone += lost
    await _record_retry(journal, [member.number for member in gone], moved)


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
    client: AsyncClient, queue: str, members: list[FlowMember], retry_jobs: RetryJobs
) -> tuple[dict[int, Receipt], list[FlowMember]]:
    """Retry members that are in the dead-letter queue. Return their copies' receipts, and those not found."""
    finder = JobFinder(client)
    jobs = await _find_forwarded(client, queue, members)
    dead = [job for job in jobs.values() if job.state == "dead"]
    new_ids = await retry_jobs(dead)
    copies: dict[int, Receipt] = {}
    lost: list[FlowMember] = []
    for member in members:
        job = jobs.get(member.id)
        if job is not None and (new := new_ids.get(job.id)):
            job = await finder.at(MessageLocation(new.queue, new.partition, new.offset))
        if job is None:
            lost.append(member)
        elif job.dead_letter_queue is None:
            copies[member.number] = job.held.receipt
    return copies, lost


async def _find_forwarded(
    client: AsyncClient, queue: str, members: list[FlowMember]
) -> dict[JobId, SeenJob]:
    """Find each member in the dead-letter queue, or else the copy that an earlier retry has sent."""
    wanted = {member.id for member in members}
    jobs: dict[JobId, SeenJob] = {}
    queues = await client.list_queues()
    if queue not in {each.name for each in queues}:
        require_complete(queues)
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
