"""Reads the extras that a job's page and `raftq job show` add to its `JobDetails`.

These are its progress, a pending abort, the line of code that failed, a missing worker, and the steps of a
flow. Each comes from another log or request, so any may be unreadable.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from raftq import AsyncClient
from raftq.base.task_groups import together
from raftq.errors import AccessDenied, RaftqError
from raftq.jobs.calls.aborts import ABORTABLE, abort_log
from raftq.jobs.calls.finding import JobDetails
from raftq.jobs.calls.flows.flow_journal import FlowJournal, FlowState
from raftq.jobs.calls.flows.flow_plan import FlowPlan, NewerPlan, decode_plan, is_flow
from raftq.jobs.calls.flows.overview import FlowOverview, holds_plan, plan_overview, read_overview
from raftq.jobs.calls.format import MalformedTask
from raftq.jobs.calls.job_logs import JobRef, error_type, find_application, read_failure
from raftq.jobs.calls.job_progress import Progress, first_job, progress_log, read_progress
from raftq.jobs.calls.job_queues import lacks_worker, owner_by_name, owner_of
from raftq.jobs.calls.job_summary import WAITING, SeenJob
from raftq.jobs.calls.log_names import FAILURES_LOG, FLOWS_QUEUE, JOURNAL_LOG
from raftq.jobs.calls.result_records import MemberErrors

_WHY_STILL_RUNNING: Final = (
    "A plain task stops at its next report, or at once with --processes. "
    "A worker without a grant for the log of aborts lets it finish."
)

_CLOCK_SECONDS: Final = 5.0
"""The leaders of a queue and of a log have different clocks."""


@dataclass(slots=True)
class JobSituation:
    """What is known of one job beyond its message and its result."""

    location: str = ""
    """Where in the code its last failure was raised."""
    lacks_worker: bool = False
    """Whether it waits in a queue without a worker."""
    progress: Progress | None = None
    is_abort_pending: bool = False
    """Whether its abort was requested, and it has not stopped yet."""
    flow: FlowOverview | None = None
    """Its steps, if it is a flow."""
    problems: list[str] = field(default_factory=list)
    """Why something may be missing, here or in the job's details."""

    @property
    def percent(self) -> int | None:
        """The progress in percent, rounded down, so that 100 means that all is done."""
        if self.progress is None or not self.progress.of:
            return None
        with suppress(ValueError, OverflowError):  # Another program has written the record.
            return int(min(max(100 * self.progress.done / self.progress.of, 0), 100))
        return None

    @property
    def progress_text(self) -> str:
        if self.progress is None:
            return ""
        total = "" if self.progress.of is None else f" of {round(self.progress.of, 3)}"
        percent = "" if self.percent is None else f" ({self.percent}%)"
        return f"{round(self.progress.done, 3)}{total}{percent}"


def why_still_running(details: JobDetails) -> str:
    """Say why an aborted job may not have stopped yet."""
    if is_flow(details.queue, details.task):
        return f"A flow ends once its jobs have stopped. {_WHY_STILL_RUNNING}"
    return _WHY_STILL_RUNNING


async def read_situation(client: AsyncClient, details: JobDetails) -> JobSituation:
    """Read a job's extras. What cannot be read is left out, so that the rest of the job is still shown."""
    situation = JobSituation()
    if details.seen is not None:  # Its queue still has the message.
        [situation] = await read_activity(client, details.queue, [details.seen])
    if situation.flow is not None:
        errors = MemberErrors.of_flows(client, details.queue)
        failed = [
            msgspec.structs.replace(each, error=each.error or await errors.error_of(each.id))
            for each in situation.flow.failed
        ]
        situation.flow = replace(situation.flow, failed=failed)
    if details.problem:
        situation.problems.append(details.problem)
    if details.state in WAITING:
        with suppress(RaftqError):
            [stats] = await client.queue_stats(details.queue)
            situation.lacks_worker = lacks_worker(stats)
    if details.seen is not None and details.seen.detail.error:
        try:
            situation.location = await _location(client, details.seen)
        except RaftqError as error:
            situation.problems.append(f"the log of failures cannot be read: {error}")
    return situation


async def read_activity(client: AsyncClient, queue: str, jobs: Sequence[SeenJob]) -> list[JobSituation]:
    """Return only the progress and the pending aborts of some of a queue's jobs."""
    if not jobs:
        return []
    if all(map(holds_plan, jobs)):  # A flow's message is its plan: the list of its steps.
        return [await _read_flow(client, job) for job in jobs]  # Each journal can be large.
    try:
        application = await find_application(client, queue)
        user = await client.whoami()
    except RaftqError as error:
        return [JobSituation(problems=[f"progress and aborts cannot be read: {error}"]) for _ in jobs]
    reports = progress_log(client, application)
    aborts = abort_log(client, application)
    denied = [log.name for log in (aborts, reports) if not user.may("receive", log.name)]

    async def read(job: SeenJob) -> JobSituation:
        situation = JobSituation()
        reference = JobRef.of_seen(job)
        if denied and job.state == "running":
            situation.problems.append(f"aborts and progress need the receive permission on {' and '.join(denied)}")
        try:
            if aborts.name not in denied and job.state in ABORTABLE:
                situation.is_abort_pending = await aborts.record_of(reference) is not None
            first = first_job(job.held.message)
            if reports.name not in denied and (progress := await read_progress(reports, reference, first)):
                # A list shows no cursors, and together they could be large.
                situation.progress = progress if len(jobs) == 1 else replace(progress, cursor=None)
        except RaftqError as error:
            situation.problems.append(f"progress and aborts cannot be read: {error}")
        return situation

    return await together(map(read, jobs))


async def _read_flow(client: AsyncClient, job: SeenJob) -> JobSituation:
    """Read a flow's progress and abort, which are in the log of flows (the journal), unlike other jobs'."""
    try:
        plan = decode_plan(job.held.message.body)
        try:
            return await _read_steps(client, job, plan)
        except RaftqError as error:
            problem = f"how far the flow has come is unknown: {error}"
            return JobSituation(flow=plan_overview(plan, "unknown"), problems=[problem])
    except (MalformedTask, NewerPlan) as error:
        return JobSituation(problems=[f"the flow's steps cannot be read: {error}"])


async def _read_steps(client: AsyncClient, job: SeenJob, plan: FlowPlan) -> JobSituation:
    """Read the states of a flow's steps from its journal. Raises: RaftqError, MalformedTask."""
    if job.state == "succeeded":
        flow = plan_overview(plan, "succeeded")
        return JobSituation(flow=flow, progress=flow.progress)
    log = job.place.queue.removesuffix(FLOWS_QUEUE) + JOURNAL_LOG
    if not (await client.whoami()).may("receive", log):
        raise AccessDenied(f"that needs the receive permission on {log}")
    journal = await FlowJournal.open(client, job.id)
    has_ended = job.state not in ABORTABLE
    if has_ended and journal.state == FlowState():  # It never began, or its journal was removed.
        return JobSituation(flow=plan_overview(plan, "unknown"))
    flow = await read_overview(journal, plan, has_succeeded=False)
    situation = JobSituation(flow=flow, progress=flow.progress, is_abort_pending=flow.is_aborted and not has_ended)
    if flow.unasked_queues and not has_ended:
        queues = ", ".join(flow.unasked_queues)
        situation.problems.append(
            f"the present step may be further on; asking for its jobs needs the send permission on {queues}"
        )
    return situation


async def _location(client: AsyncClient, job: SeenJob) -> str:
    """Return where in the code the job's last failure was raised, as its worker has noted it, or "".

    The note must have the last error's type. A crash leaves no note, and an older one would mislead.
    """
    starts = [each.handed_out_at for each in job.detail.attempts if each.error]
    since = max(starts, default=job.enqueued_at) - _CLOCK_SECONDS
    queues = owner_by_name(await client.list_queues())
    log = owner_of(job.place.queue, queues) + FAILURES_LOG
    if log in queues and (note := await read_failure(client, log, str(job.id), since=since)):
        return note.location if note.error_type == error_type(job.detail.error) else ""
    return ""
