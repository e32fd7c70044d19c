"""Requests the abort of one job, for `Job.abort` and for the tools that lack the application's code.

A waiting job is simply cancelled. For a running job, a record is written to the application's log of aborts,
which workers follow. From then on the workers finish the abort, even if the requesting process dies.
"""

import asyncio
from contextlib import suppress
from typing import Any, Final, Literal

from raftq import Receipt
from raftq.base.backoff import Backoff
from raftq.base.call_errors import after_effect
from raftq.base.endings import CANCELLED, TTL_EXPIRED
from raftq.client.internal.call_results import UNFINISHED
from raftq.client.internal.control_requests import BaseClient
from raftq.errors import Conflict, RaftqError
from raftq.jobs.calls.job_logs import ApplicationInfo, JobLog, JobRecord, JobRef
from raftq.jobs.calls.job_summary import WAITING
from raftq.jobs.calls.log_names import ABORTS_LOG
from raftq.worker.grants import NeededGrant, require_grants

AbortState = Literal["cancelled", "requested", "ended"]
"""A "requested" job may still be running. An "ended" one has succeeded, died or expired first."""

ABORTABLE: Final = (*WAITING, "running")
WAIT_SECONDS: Final = 3.0

_LOOK_SECONDS: Final = Backoff(first=0.02, limit=0.25)
_EXPIRED_SECONDS: Final = 2.0
"""A job that has run past its expiry is briefly reported as dead, until its worker cancels it."""

AbortLog = JobLog[JobRecord]


def abort_log(client: BaseClient[Any], application: ApplicationInfo) -> AbortLog:
    return JobLog(client, application, ABORTS_LOG, JobRecord, retention="365d")


async def abort(log: AbortLog, job: JobRef, receipt: Receipt, *, seconds: float | None) -> AbortState:
    """Abort the job with this receipt, and wait up to `seconds` for it to stop. Raises: RaftqError."""
    client, queue = log.client, job.place.queue
    [status] = await client.message_status(queue, receipt)
    if status.state not in UNFINISHED:
        return "cancelled" if status.reason == CANCELLED else "ended"
    # This also refuses a user who may not cancel the job, before anything is written.
    if await client.cancel(queue, receipt, ready=True):
        if status.delivery_count:  # An attempt that has lost its message may still be running.
            with suppress(RaftqError):
                await _store_request(log, job)
        return "cancelled"
    await _store_request(log, job)
    with after_effect(), suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await _wait_for_end(client, queue, receipt)
    return "requested"


async def grants_to_abort(log: AbortLog, queue: str, *, is_running: bool) -> list[NeededGrant]:
    """Return the grants that `abort` uses for an unfinished job of this queue. Raises: RaftqError."""
    needed = [NeededGrant("send", queue), NeededGrant("receive", queue)]
    if not is_running:
        return needed
    user = await log.client.whoami()
    if user.may("send", log.name) and not user.may("manage", log.name) and not await log.find():
        raise await log.creation_denied(await log.client.get_queue(queue))
    return [*needed, NeededGrant("send", log.name)]


async def _store_request(log: AbortLog, job: JobRef) -> None:
    # A user who may create the log and not write to it would leave an empty one.
    await require_grants(log.client, "aborting a running job", [NeededGrant("send", log.name)])
    found = await log.provide(await log.client.get_queue(job.place.queue))
    version = None
    while True:
        try:
            await log.write(found, JobRecord(job=job), version=version)
        except Conflict as conflict:  # The error has the version. A read would need another grant.
            [version] = conflict.versions.values()
        else:
            return


async def _wait_for_end(client: BaseClient[Any], queue: str, receipt: Receipt) -> AbortState:
    """Poll until the job has ended. Cancel it if it is requeued, since its worker may be unable to."""
    pauses = _LOOK_SECONDS.pauses()
    expired_seconds = 0.0
    while True:
        pause = next(pauses)
        await asyncio.sleep(pause)
        try:
            [status] = await client.message_status(queue, receipt)
            if status.reason == TTL_EXPIRED and expired_seconds < _EXPIRED_SECONDS:
                expired_seconds += pause
                continue
            if status.state not in UNFINISHED:
                return "cancelled" if status.reason == CANCELLED else "ended"
            if status.state != "in_flight" and await client.cancel(queue, receipt, ready=True):
                return "cancelled"
        except RaftqError as error:
            if not error.retriable:
                raise
