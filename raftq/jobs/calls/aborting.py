"""Aborts a job that `raftq job abort` or the dashboard has found.

A flow (a workflow of several jobs) is aborted by `flows.abort`, and a single call of a task by `aborts`.
"""

from collections.abc import Iterable
from typing import Any

from raftq.client.internal.control_requests import BaseClient
from raftq.errors import InvalidArgument
from raftq.jobs.calls.aborts import ABORTABLE, WAIT_SECONDS, AbortState, abort, abort_log, grants_to_abort
from raftq.jobs.calls.cancellations import record_cancellations
from raftq.jobs.calls.flows.abort import abort_flow, grants_to_abort_flow
from raftq.jobs.calls.flows.flow_journal import FlowJournal
from raftq.jobs.calls.flows.flow_plan import FlowPlan, NewerPlan, decode_plan
from raftq.jobs.calls.flows.overview import holds_plan
from raftq.jobs.calls.format import MalformedTask
from raftq.jobs.calls.job_logs import JobRef, find_application
from raftq.jobs.calls.job_summary import SeenJob
from raftq.worker.grants import NeededGrant, require_grants


async def abort_job(client: BaseClient[Any], job: SeenJob, *, seconds: float | None = WAIT_SECONDS) -> AbortState:
    """Abort the job, and wait up to `seconds` for it to stop. Raises: RaftqError."""
    if job.state not in ABORTABLE:
        return "cancelled" if job.state == "cancelled" else "ended"
    if (plan := _plan_of(job)) is not None:
        journal = await FlowJournal.open(client, job.id)
        state = await abort_flow(journal, plan, job.held.receipt, seconds=seconds)
    else:
        log = abort_log(client, await find_application(client, job.place.queue))
        state = await abort(log, JobRef.of_seen(job), job.held.receipt, seconds=seconds)
    if state == "cancelled":
        await record_cancellations(client, job.place.queue, [job.held])
    return state


async def check_aborts(client: BaseClient[Any], jobs: Iterable[SeenJob]) -> None:
    """Refuse before the first of several aborts if any would be refused. Raises: RaftqError."""
    needed = []
    for job in jobs:
        if job.state in ABORTABLE:
            needed += await _grants_for(client, job)
    await require_grants(client, "aborting these jobs", needed)


async def _grants_for(client: BaseClient[Any], job: SeenJob) -> list[NeededGrant]:
    queue = job.place.queue
    if (plan := _plan_of(job)) is not None:
        return await grants_to_abort_flow(await FlowJournal.open(client, job.id), plan)
    log = abort_log(client, await find_application(client, queue))
    return await grants_to_abort(log, queue, is_running=job.state == "running")


def _plan_of(job: SeenJob) -> FlowPlan | None:
    """Return a flow's plan. One that is malformed has started no jobs, so the flow is aborted like any job."""
    try:
        return decode_plan(job.held.message.body) if holds_plan(job) else None
    except NewerPlan as error:
        raise InvalidArgument(str(error)) from None
    except MalformedTask:
        return None
