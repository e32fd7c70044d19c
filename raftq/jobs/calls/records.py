"""Reads the outcomes that `raftq.jobs` and Django's tasks have stored in a log of results, for the tools.

`raftq.jobs.outcomes` and `raftq.contrib.django.records` write the records. Only the fields that tools show
are read.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from raftq import MessageStatus, QueueSummary
from raftq.base.security.permissions import User
from raftq.base.task_groups import together
from raftq.client.internal.requests import BaseClient, ControlRequests
from raftq.errors import InvalidArgument, JobNotFound, QueueNotFound, RaftqError
from raftq.jobs.calls.decoding import abridged, decode_record
from raftq.jobs.calls.format import FLOW_TASK
from raftq.jobs.calls.ids import JobId
from raftq.jobs.calls.job_state import JobState, Status, job_state
from raftq.jobs.calls.log_names import RESULTS_LOG
from raftq.jobs.calls.ownership import QueuesByName, belongs_to, by_name, owner_of
from raftq.jobs.calls.seen import MessageLocation, SeenJob

_RECORDS_MAX: Final = 20
"""The newest that are read of a job. Each attempt writes one or two, and the last ones count."""
_JOBS_AT_ONCE: Final = 64
"""Concurrent reads share requests, but each may hold a large result."""
_DJANGO_STATES: Final = {"SUCCESSFUL": "succeeded", "FAILED": "dead", "RUNNING": "running"}


def django_state(status: str, *, has_errors: bool) -> str:
    """Return the job state that the status in a Django task's record stands for."""
    return _DJANGO_STATES.get(status, "retrying" if has_errors else "ready")


class _RecordedPosition(msgspec.Struct):
    queue: str
    queue_id: int
    partition: int
    offset: int


class ResultRecord(msgspec.Struct, kw_only=True):
    """A stored outcome, with the fields of both `raftq.jobs` and Django."""

    task: str
    id: str
    delivery_count: int = 0
    # Of `raftq.jobs`:
    call_id: str | None = None
    sent_at: float = 0.0
    queue_id: int = 0
    state: str = "acked"
    value: Any = None
    reason: str = ""
    error: str = ""
    traceback: str = ""
    # Of Django:
    status: str = ""
    args: list[Any] | None = None
    kwargs: dict[str, Any] = {}
    return_value: Any = None
    errors: list[tuple[str, str]] = []
    position: _RecordedPosition | None = None
    original: str | None = None
    is_acked_early: bool = False

    body: bytes = b""
    """The stored record, which `read_records` adds. The other fields may be abridged."""

    def with_all_values(self) -> "ResultRecord":
        """Undo the abridging, for a command that prints the record."""
        with suppress(ValueError):
            return decode_record(self.body, ResultRecord, max_values=None)
        return self

    @property
    def job_state(self) -> str:
        if self.status:
            return django_state(self.status, has_errors=bool(self.errors))
        return "succeeded" if self.state == "acked" else "dead"

    @property
    def may_be_acked_early(self) -> bool:
        return self.is_acked_early or not self.status  # Only Django's records say.

    @property
    def has_result(self) -> bool:
        return self.job_state == "succeeded" and not self.reason

    @property
    def result(self) -> Any:
        return self.return_value if self.status else self.value

    @property
    def trace(self) -> str:
        return self.errors[-1][1] if self.errors else self.traceback

    @property
    def place(self) -> MessageLocation | None:
        if (position := self.position) is not None:
            return MessageLocation(position.queue, position.partition, position.offset)
        with suppress(JobNotFound):
            job_id = JobId.parse(self.id)
            return MessageLocation(job_id.queue, job_id.partition, job_id.offset)
        return None


async def read_records(client: BaseClient[Any], log: str, *, token: str, call_id: str) -> list[ResultRecord]:
    """Return a job's records of both kinds, oldest first. Raises: RaftqError."""
    records = []
    for key in (token, f"django:{call_id}"):
        with suppress(QueueNotFound, InvalidArgument):  # A queue may only be named like such a log.
            history = await client.read_key(
                log, key.encode(errors="backslashreplace"), limit=_RECORDS_MAX, reverse=True
            )
            for message in reversed(history.messages):
                with suppress(ValueError):  # Another program has written it.
                    records.append(_decode(message.body))
    return records


def _decode(body: bytes) -> ResultRecord:
    record = decode_record(abridged(body, ResultRecord), ResultRecord, max_values=None)
    record.body = body
    if record.position is not None:
        record.queue_id = record.position.queue_id
    return record


def state_at(
    place: MessageLocation, status: Status, records: Sequence[ResultRecord], call_id: str | None
) -> JobState[ResultRecord]:
    """Return the state of the job at a position, from the records under its keys."""
    own, copies = [], []
    for record in records:
        # The record of a flow names its token, which is not its call's id if it has a dedup id.
        if record.call_id not in {None, call_id} and record.task != FLOW_TASK:
            continue
        if record.place is None or record.place == place:
            own.append(record)
        elif record.place.queue == place.queue:
            copies.append(record)
    return job_state(status, own, copies)


class AckedJob(NamedTuple):
    """What finds the records of an acknowledged job, without its message."""

    place: MessageLocation
    token: str
    call_id: str
    stored_call_id: str | None
    """The id in the message's body. A tick has none."""

    @staticmethod
    def of(job: SeenJob) -> "AckedJob":
        return AckedJob(job.place, job.id.token, job.call_id, job.call.id)


class ResultLogs:
    """Reads jobs' records for one command or page. Its methods raise `RaftqError` if no queue can be listed.

    A record counts only if its log belongs to the application of the queue that it names.
    With `accepts_stale`, it makes do with the queues that a node without a quorum knows of.
    """

    def __init__(self, client: BaseClient[Any], *, accepts_stale: bool = False) -> None:
        self._client = client
        self._accepts_stale = accepts_stale
        self._listed: list[QueueSummary] | None = None
        self._queues: QueuesByName = {}
        self._user: User | None = None
        self._unreadable: dict[str, str] = {}
        """By log, why a read has failed. A list would otherwise wait for each job's."""

    async def listed_queues(self) -> list[QueueSummary]:
        if self._listed is None:
            fetch = ControlRequests(self._client).known_queues if self._accepts_stale else self._client.list_queues
            self._listed = await fetch()
            self._queues = by_name(self._listed)
        return self._listed

    async def read(self, queue: str | None, token: str, call_id: str) -> tuple[list[ResultRecord], str]:
        """Return a job's records, or else the reason why a log that may have some cannot be read."""
        await self.listed_queues()
        problem, queues = "", self._queues
        logs = list(queues) if queue is None else [owner_of(queue, queues) + RESULTS_LOG]
        for log in sorted(logs, key=len, reverse=True):
            if not log.endswith(RESULTS_LOG) or log not in queues:
                continue
            if own := await self._read_log(log, token, call_id):
                return own, ""
            problem = problem or self._unreadable.get(log, "")
        return [], problem

    async def _read_log(self, log: str, token: str, call_id: str) -> list[ResultRecord]:
        if log in self._unreadable:
            return []
        try:
            records = await read_records(self._client, log, token=token, call_id=call_id)
        except RaftqError as error:
            self._unreadable[log] = f"the log of results cannot be read: {error}"
            return []
        prefix = log.removesuffix(RESULTS_LOG)
        return [each for each in records if each.place is None or belongs_to(prefix, each.place.queue, self._queues)]

    async def may_read(self, queue: str) -> bool:
        """Return whether the queue's application has a log that the user may read.

        A list checks this first, because its refused requests would fill the audit trail.
        """
        await self.listed_queues()
        self._user = self._user or await self._client.whoami()
        log = owner_of(queue, self._queues) + RESULTS_LOG
        return log in self._queues and self._user.may("receive", log)

    async def state_of(self, job: SeenJob) -> tuple[JobState[ResultRecord], str]:
        """Return a job's state, and the reason why it may lack a record."""
        records, problem = await self.read(job.place.queue, job.id.token, job.call_id)
        return state_at(job.place, job.detail, records, job.call.id), problem

    async def states_of(self, jobs: Sequence[AckedJob]) -> AsyncIterator[tuple[AckedJob, str]]:
        """Yield each job with the name of its state. A job whose log the user may not read has succeeded."""
        queues = dict.fromkeys(job.place.queue for job in jobs)
        readable = {queue for queue in queues if await self.may_read(queue)}

        async def read_state(job: AckedJob) -> tuple[AckedJob, str]:
            records: list[ResultRecord] = []
            if job.place.queue in readable:
                records, _ = await self.read(job.place.queue, job.token, job.call_id)
            return job, state_at(job.place, MessageStatus("acked"), records, job.stored_call_id).name

        for start in range(0, len(jobs), _JOBS_AT_ONCE):
            for each in await together(map(read_state, jobs[start : start + _JOBS_AT_ONCE])):
                yield each
