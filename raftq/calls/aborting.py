"""Aborts a job that a tool has found, be it a flow or a call of a task."""

from contextlib import suppress
from typing import Any

from raftq.calls.aborts import ABORTABLE, WAIT_SECONDS, AbortState, abort, abort_log
from raftq.calls.flows.abort import abort_flow
from raftq.calls.flows.journal import Journal
from raftq.calls.flows.plan import NewerPlan, decode_plan, is_flow
from raftq.calls.format import MalformedTask
from raftq.calls.job_logs import JobRef, find_application
from raftq.calls.seen import SeenJob
from raftq.client.client import BaseClient
from raftq.errors import InvalidArgument


async def abort_job(
    client: BaseClient[Any], job: SeenJob, *, seconds: float | None = WAIT_SECONDS
) -> AbortState:
    """Abort the job, and wait this long for it to stop. Raises: RaftqError."""
    if job.state not in ABORTABLE:
        return "cancelled" if job.state == "cancelled" else "ended"
    if is_flow(job.place.queue, job.call.task):
        try:
            with suppress(MalformedTask):  # It has no members.
                plan = decode_plan(job.held.message.body)
                journal = await Journal.open(client, job.id)
                return await abort_flow(journal, plan, job.held.receipt, seconds=seconds)
        except NewerPlan as error:
            raise InvalidArgument(str(error)) from None
    log = abort_log(client, await find_application(client, job.place.queue))
    return await abort(log, JobRef.of_seen(job), job.held.receipt, seconds=seconds)
