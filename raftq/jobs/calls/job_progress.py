"""Defines a job's progress report and its stored record, and reads it for the tools.

A task reports with `Context.report`. The last report of each job is kept in the log of progress (`job_logs`).

A job that passes through a dead-letter queue becomes a *copy*, at another position. Its copies all use the record
of the *first job*, so every one of its ids shows the same progress.

A job's handle follows its copy too. No index leads to one. Its header names the first job, so `CopySearch` searches the
job's queue for that.
"""

import json
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from raftq.base.endings import REPEATED
from raftq.base.limits import MAX_QUEUE_NAME
from raftq.base.reserved_names import FIRST_JOB_HEADER
from raftq.client.internal.call_results import UNFINISHED
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker, WalkedMessage, WalkStep
from raftq.jobs.calls.format import call_id_at, id_from_position
from raftq.jobs.calls.job_logs import ApplicationInfo, JobLog, JobRecord, JobRef, call_digest
from raftq.jobs.calls.job_messages import JobId, call_in
from raftq.jobs.calls.job_summary import MessageLocation, died_as_job, origin_of
from raftq.jobs.calls.log_names import PROGRESS_LOG

_NEWEST_MAX: Final = 20_000
"""A copy that waits for its first delivery, or has finished, is looked for among this many messages."""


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


class CopySearch:
    """Looks for the copies of one job. `first` is its own first job, if it is a copy itself."""

    def __init__(self, client: BaseClient[Any], job_id: JobId, first: JobRef | None) -> None:
        self._client = client
        self._job_id = job_id
        self._first = first
        self._searched_to: dict[int, int] = {}
        """By partition. A caller that polls a dead job then reads only the new messages."""
        self._copies: dict[tuple[int, int], WalkedMessage] = {}

    async def latest(self, *, searches_backlog: bool) -> WalkedMessage | None:
        """Return the copy that has succeeded, or else the newest, with unfinished ones first. Raises: RaftqError."""
        messages = await MessageWalker.open(self._client, self._job_id.queue, only=_is_copy)
        for partition in range(messages.partitions):
            async for step in self._candidates(messages, partition, searches_backlog=searches_backlog):
                own = (each for each in step.found if self._is_own(each.message))
                self._copies |= {(partition, each.message.offset): each for each in own}
        copies = [each._replace(detail=await messages.detail_at(*at)) for at, each in list(self._copies.items())]
        # Two retries at once send two copies, and the queue may drop one as a duplicate.
        copies = [each for each in copies if each.detail.reason != REPEATED and not each.is_for_others]
        return max(copies, key=_rank, default=None)

    async def _candidates(
        self, messages: MessageWalker, partition: int, *, searches_backlog: bool
    ) -> AsyncGenerator[WalkStep]:
        newest = await messages.retained(partition, newest=_NEWEST_MAX // messages.partitions)
        start = max(newest.start, self._searched_to.get(partition, 0))
        if partition == self._job_id.partition:
            start = max(start, self._job_id.offset + 1)
        older = range(newest.start)
        for tried in (None,) if searches_backlog else ("in_flight", "delayed", "dead"):
            if older:
                async for step in messages.walk(partition, older, tried=tried, keeps=lambda _: True):
                    yield step
        if start < newest.stop:
            async for step in messages.read(partition, [MessageStateRange(start, newest.stop, "unknown")]):
                yield step
        self._searched_to[partition] = newest.stop

    def _is_own(self, message: BaseMessage) -> bool:
        first, call = first_job(message), call_in(message.body)
        own_place = MessageLocation(*self._job_id[:3])
        if first is None or call is None or (message.partition, message.offset) == own_place[1:]:
            return False
        if self._first is not None:
            return first == self._first
        token = call_id_at(call, first.place, first.sent_at)
        return JobId.at(call, token, **first.place._asdict()) == self._job_id


def _is_copy(message: BaseMessage) -> bool:
    return FIRST_JOB_HEADER in message.headers


def _rank(copy: WalkedMessage) -> tuple[bool, bool, int, int]:
    message, state = copy.message, copy.detail.state
    return state == "acked", state in UNFINISHED, message.source.log_time_us(message.offset), message.offset
