"""Records the cancellation of a job in the log of results, for those who cannot learn it from the job's queue.

A queue forgets a finished message a day after its send, so it may forget a *late* job as soon as that has ended. A
caller in another language never asks the queue. Workers record how such jobs end, but none sees a cancellation.

The record follows the cancellation, because one that came first could be of a job that then runs. The job is cancelled
by then, so a failure to record that is only logged.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

from raftq.base.endings import CANCELLED
from raftq.base.env import ambient
from raftq.base.task_groups import at_most
from raftq.base.text.display import escape
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import WalkedMessage
from raftq.client.internal.stored_messages import read_stored
from raftq.errors import RaftqError
from raftq.jobs.calls.flows.flow_plan import is_flow
from raftq.jobs.calls.format import Call
from raftq.jobs.calls.job_logs import ApplicationInfo, find_application, lend_key
from raftq.jobs.calls.job_messages import JobId, call_in
from raftq.jobs.calls.job_summary import MessageLocation
from raftq.jobs.calls.log_names import RESULTS_LOG
from raftq.jobs.calls.log_setup import accept_as_it_is, may_exist, sealed_for
from raftq.worker.worker_log import describe, log

_LATE_SECONDS: Final = 12 * 3_600
"""Half of the default `audit_retention`. The queue remembers an earlier end for at least as long."""
_RECORD_SECONDS: Final = 10.0
_WRITES_AT_ONCE: Final = 64


def is_late(message: BaseMessage) -> bool:
    """Return whether the job's queue could soon forget an end that it has now."""
    return ambient.wall_seconds() - message.timestamp > _LATE_SECONDS


def _needs_record(message: BaseMessage) -> bool:
    call = call_in(message.body)
    return call is not None and (is_late(message) or bool(call.is_foreign and call.id))


async def record_cancellation(
    client: BaseClient[Any],
    application: ApplicationInfo,
    place: MessageLocation,
    *,
    provide_log: Callable[[], Awaitable[object]] | None = None,
) -> None:
    """Record that the job at this position has just been cancelled.

    Only the application knows the options of its log, so without `provide_log` a missing one gets no record.
    """
    async with _logging_failure(place.queue):
        if not (await client.whoami()).may("receive", place.queue):
            return
        stored = await read_stored(client, place.queue, partition=place.partition, offset=place.offset)
        if stored is not None and _needs_record(stored.message):
            if provide_log is not None and is_late(stored.message):
                await provide_log()
            await _write(client, application, [stored.message])


async def record_cancellations(client: BaseClient[Any], queue: str, jobs: Sequence[WalkedMessage]) -> None:
    """Record those of the jobs that are cancelled, after an attempt to cancel them."""
    wanted = [each for each in jobs if _needs_record(each.message)]
    if not wanted:
        return
    async with _logging_failure(queue):
        statuses = await client.message_status(queue, [each.receipt for each in wanted])
        pairs = zip(wanted, statuses, strict=True)
        if cancelled := [each.message for each, status in pairs if status.reason == CANCELLED]:
            await _write(client, None, cancelled)


@asynccontextmanager
async def _logging_failure(queue: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_RECORD_SECONDS):
            yield
    except (RaftqError, TimeoutError) as error:
        log.warning("a cancellation in %r is not recorded in the log of results: %s", queue, escape(describe(error)))


async def _write(client: BaseClient[Any], application: ApplicationInfo | None, messages: list[BaseMessage]) -> None:
    """Write the records of one queue's jobs, if the log exists and the user may send to it. Raises: RaftqError."""
    queue = await client.get_queue(messages[0].queue)
    application = application or await find_application(client, queue.name)
    name = application.prefix + RESULTS_LOG
    if not (await client.whoami()).may("send", name) or not await may_exist(client, name):
        return
    results = await client.get_queue(name)
    is_log_encrypted = bool(results.config.get("encrypted"))
    if is_log_encrypted:
        lend_key(client, application, name)
    accept_as_it_is(client, results)

    async def write(message: BaseMessage) -> None:
        call = call_in(message.body)
        assert call is not None
        job_id = JobId.of(call, message)
        record = _record_of(call, job_id, message)
        if queue.config.get("encrypted") and not is_log_encrypted:
            record = sealed_for(client, queue.name, record)
        await client.send(name, record, key=job_id.token.encode(errors="backslashreplace"), acks="quorum")

    await at_most(_WRITES_AT_ONCE, map(write, messages))


def _record_of(call: Call, job_id: JobId, message: BaseMessage) -> bytes:
    """Return the record, with the fields of `raftq.jobs.outcomes.JobOutcome`."""
    fields = {
        "task": call.task,
        "id": str(job_id),
        "call_id": job_id.token if is_flow(job_id.queue, call.task) else call.id,
        "sent_at": message.timestamp,
        "queue_id": message.source.target.queue_id,
        "state": "discarded",
        "value": None,
        "reason": CANCELLED,
        "error": "",
        "traceback": "",
    }
    return json.dumps(fields, separators=(",", ":")).encode()
