"""Defines a job's progress report and its stored record, and reads it for the tools.

A task reports with `Context.report`. The last report of each job is kept in the log of progress (`job_logs`).

A job that passes through a dead-letter queue becomes a *copy*, at another position. Its copies all use the record
of the *first job*, so every one of its ids shows the same progress.
"""

import json
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from raftq.base.limits import MAX_QUEUE_NAME
from raftq.base.reserved_names import FIRST_JOB_HEADER
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.jobs.calls.format import call_id_at, id_from_position
from raftq.jobs.calls.job_logs import ApplicationInfo, JobLog, JobRecord, JobRef, call_digest
from raftq.jobs.calls.log_names import PROGRESS_LOG
from raftq.jobs.calls.reading import call_in
from raftq.jobs.calls.seen import MessageLocation, died_as_job, origin_of


@dataclass(frozen=True, slots=True)
class Progress:
    """The arguments of a job's last stored `report`.

    Attributes:
        done: How much of the work is done.
        of: How much there is in all, or None.
        cursor: Where the next attempt can resume, or None.
    """

    done: float
    of: float | None = None
    cursor: Any = None


class ProgressRecord(JobRecord, frozen=True, kw_only=True):
    """A report, and the attempt that has made it."""

    attempt: str
    done: int | float
    of: int | float | None = None
    cursor: Any = None
    copy: JobRef | None = None
    """The copy that has made the report, unless the first job has."""

    @property
    def live_job(self) -> JobRef:
        return self.copy or self.job

    @property
    def progress(self) -> Progress:
        return Progress(self.done, self.of, self.cursor)


ProgressLog = JobLog[ProgressRecord]


def progress_log(client: BaseClient[Any], application: ApplicationInfo) -> ProgressLog:
    return JobLog(client, application, PROGRESS_LOG, ProgressRecord, retention="7d")


class _FirstSend(NamedTuple):
    """The value of `FIRST_JOB_HEADER`. It names no call, so a sender cannot claim another call's progress."""

    place: MessageLocation
    sent_at: float


def _first_send(message: BaseMessage) -> _FirstSend | None:
    text = message.headers.get(FIRST_JOB_HEADER)
    with suppress(ValueError):
        first = msgspec.json.decode(text, type=_FirstSend) if isinstance(text, str) else None
        if first is not None and len(first.place.queue) <= MAX_QUEUE_NAME:
            return first
    origin = origin_of(message)
    return _FirstSend(origin, message.timestamp) if origin and died_as_job(message) else None


def first_job_header(letter: BaseMessage) -> dict[str, str]:
    """Return the header for the copy of a dead letter, or none if that is no job."""
    first = _first_send(letter) if call_in(letter.body) else None
    return {} if first is None else {FIRST_JOB_HEADER: json.dumps(first)}


def first_job(message: BaseMessage) -> JobRef | None:
    """Return the first job, if the message is a copy or is in a dead-letter queue."""
    first = _first_send(message)
    if first is None or (call := call_in(message.body)) is None:
        return None
    return JobRef(first.place, call_digest(call_id_at(call, *first)), first.sent_at)


async def progress_owner(log: ProgressLog, job: JobRef, first: JobRef | None) -> JobRef:
    """Return the job under which this one's progress is stored. Raises: RaftqError.

    A copy has a record of its own if one is stored under it already, or if another job has taken the first one's
    position, as after a restore. Anyone can work out the id of a schedule's call, so only a copy in the
    same queue shares its record.
    """
    if first is None or first == job or await log.record_of(job) is not None:
        return job
    is_scheduled = first.call == call_digest(id_from_position(first.place, first.sent_at))
    if is_scheduled and first.place.queue != job.place.queue:
        return job
    stored, _ = await log.read(first.place)
    return first if stored is None or stored.job == first else job


async def read_progress(log: ProgressLog, job: JobRef, first: JobRef | None) -> Progress | None:
    """Return a job's progress, if it has any. Raises: RaftqError."""
    record = await log.record_of(await progress_owner(log, job, first))
    return None if record is None else record.progress
