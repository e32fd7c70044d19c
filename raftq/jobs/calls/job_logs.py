"""Reads and writes an application's log of abort requests and its log of progress reports.

Workers, `Job` handles and the tools share these logs. Each keeps one record for a job, keyed by its position.

Rules:
1. The first write creates a log, so an application that uses neither has none.
2. A record counts only for the call that it names. Positions recur in a queue that is created again.
3. Retention removes every record. Workers renew those of jobs that can still run.
4. Aborts are retained for a year, or an aborted job would start after some days without workers. Workers
   remove those of ended jobs sooner if they may.

In a third, small log, workers leave notes that tell the tools where jobs have failed. Nothing that runs a job depends
on a note. That log has no index of keys, so readers scan the newest messages.
"""

import hashlib
import json
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar

import msgspec

from raftq import DeadLetter, QueueSummary
from raftq.base.endings import FORMER_DEAD_LETTERS
from raftq.client import tracing
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker, WalkedMessage
from raftq.errors import AccessDenied, InvalidArgument, InvalidQueueName, QueueExists, QueueNotFound
from raftq.jobs.calls.format import Call, call_id, call_id_at
from raftq.jobs.calls.job_messages import call_in
from raftq.jobs.calls.job_queues import OwnerLookup, belongs_to, owner_by_name, owner_of
from raftq.jobs.calls.job_summary import MessageLocation, SeenJob
from raftq.jobs.calls.log_names import RESULTS_LOG, create_command
from raftq.jobs.calls.log_setup import (
    accept_as_it_is,
    borrow_key,
    must_encrypt,
    names_with_keys,
    once_created,
    sealed_for,
)
from raftq.jobs.calls.value_limits import decode_record

_RECORD_VALUES_MAX: Final = 70_000
"""A cursor of 64 KiB has fewer."""
_UNFINISHED_STATES: Final = frozenset({"ready", "delayed", "in_flight", "dead"})

_NOTE_VALUES_MAX: Final = 200_000
_FAILURE_MESSAGES_MAX: Final = 50_000


class JobRef(msgspec.Struct, frozen=True):
    """Names one job, also after a restore. `call` is a digest, because a job's id gives access to it."""

    place: MessageLocation
    call: str
    sent_at: float

    @classmethod
    def of(cls, call: Call, message: BaseMessage) -> Self:
        return cls(place_of(message), call_digest(call_id(call, message)), message.timestamp)

    @classmethod
    def of_message(cls, message: BaseMessage) -> Self | None:
        call = call_in(message.body)
        return None if call is None else cls.of(call, message)

    @classmethod
    def of_letter(cls, call: Call, letter: DeadLetter) -> Self:
        place = MessageLocation(letter.queue, letter.partition, letter.offset)
        return cls(place, call_digest(call_id_at(call, place, letter.timestamp)), letter.timestamp)

    @classmethod
    def of_seen(cls, job: SeenJob) -> Self:
        return cls(job.place, call_digest(job.call_id), job.held.message.timestamp)


class JobRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that the records of both logs have. Records are stored as JSON."""

    job: JobRef
    has_ended: bool = False
    """Whether the job has ended. Its record then needs no renewal, which saves a request to its queue."""

    @property
    def live_job(self) -> JobRef:
        """The job for whose sake the record is renewed."""
        return self.job


Record = TypeVar("Record", bound=JobRecord)


class ApplicationInfo(NamedTuple):
    """The settings that decide the names and the encryption of an application's logs."""

    prefix: str  # Begins the names of all its queues and logs.
    is_encrypted: bool = False
    queues_with_keys: Sequence[str] = ()  # Those for which the client has an encryption key.
    declared_queues: Callable[[], Collection[str]] = tuple
    """Returns the queues that its code names, without the prefix. A tool knows of none."""

    def declares(self, queue: str) -> bool:
        """Return whether the application's own code names this queue, so that no record has to be believed."""
        name = queue.removeprefix(self.prefix)
        return queue.startswith(self.prefix) and name in self.declared_queues()


class JobLog(Generic[Record]):
    """The log of aborts or of progress, with one record for each job. Its methods raise `RaftqError`."""

    def __init__(
        self, client: BaseClient[Any], application: ApplicationInfo, name: str, kind: type[Record], *, retention: str
    ) -> None:
        self.client = client
        self.name = application.prefix + name
        self._application = application
        self._kind = kind
        self._retention = retention
        """The `retain_seconds` with which the log is created."""

    async def find(self) -> QueueSummary | None:
        """Return the log if it exists. With a long prefix, its name may be too long to be valid."""
        with suppress(QueueNotFound, InvalidQueueName):
            return await once_created(self.client, await self.client.get_queue(self.name))
        return None

    async def provide(self, queue: QueueSummary) -> QueueSummary:
        """Return the log. If it is missing, create it, encrypted if the job's `queue` or another log is."""
        found = await self.find() or await self._create(queue)
        if not found.config.get("index_keys"):
            raise InvalidArgument(f"the log {self.name!r} lacks index_keys; delete it, or use another queue_prefix")
        return found

    async def _create(self, queue: QueueSummary) -> QueueSummary:
        try:
            return await self.client.create_queue(
                self.name,
                index_keys=True,
                keep_last=1,
                forget_keys=True,  # A key without records is dropped from the index.
                retain_seconds=self._retention,
                encrypted=await self._needs_encryption(queue),
                exist_ok=True,
            )
        except QueueExists:  # Another process has just created it. The callers check what they need of it.
            return await self.client.get_queue(self.name)
        except AccessDenied as error:
            raise await self.creation_denied(queue) from error

    async def _needs_encryption(self, queue: QueueSummary) -> bool:
        prefix = self._application.prefix
        return self._application.is_encrypted or await must_encrypt(
            self.client, prefix=prefix, log=self.name.removeprefix(prefix), sources=[queue.name]
        )

    async def creation_denied(self, queue: QueueSummary) -> AccessDenied:
        """Return the error for a user who needs the log for this queue, and may not create it."""
        prefix = self._application.prefix
        command = create_command(
            prefix, self.name.removeprefix(prefix), is_encrypted=await self._needs_encryption(queue)
        )
        return AccessDenied(
            f"the log {self.name!r} does not exist, and this user may not create it; an "
            f"administrator can run `{command}`"
        )

    async def read(self, place: MessageLocation) -> tuple[Record | None, int | None]:
        """Return the record at a position, which may be another job's, and its version."""
        try:
            history = await self.client.read_key(self.name, _key(place), limit=1, reverse=True)
        except QueueNotFound, InvalidQueueName:
            return None, None
        record = self.decode(history.messages[0]) if history.messages else None
        return record, history.version

    async def record_of(self, job: JobRef) -> Record | None:
        record, _ = await self.read(job.place)
        return record if record is not None and record.job == job else None

    async def write(
        self, log: QueueSummary, record: Record, *, version: int | None, secret_of: str | None = None
    ) -> int | None:
        """Replace the record that has this version, and return the new version.

        `secret_of` names an encrypted queue whose data the record has. A plain log gets it under that queue's key.

        Raises: Conflict, or QueueNotFound if `log` was replaced, perhaps by one without encryption.
        """
        if log.config.get("encrypted"):
            lend_key(self.client, self._application, self.name)
        key = _key(record.job.place)
        body = json.dumps(msgspec.to_builtins(record), separators=(",", ":")).encode()
        if secret_of is not None and not log.config.get("encrypted"):
            body = sealed_for(self.client, secret_of, body)
        accept_as_it_is(self.client, log)
        [receipt] = await tracing.nested(
            lambda: self.client.append(
                self.name, [body], keys=key, expected_versions={key: version}, expected_queue_id=log.id
            )
        )
        return receipt.version

    async def remove(self, record: Record) -> None:
        """Remove the record, unless another has replaced it. It needs the manage permission."""
        key = _key(record.job.place)
        history = await self.client.read_key(self.name, key, limit=1, reverse=True)
        for message in history.messages:
            if self.decode(message) == record:
                await self.client.delete_key(self.name, key, before=message.offset + 1)

    def decode(self, message: BaseMessage) -> Record | None:
        """Return the record in a message, or None if another program has written it."""
        with suppress(ValueError):
            return decode_record(message.body, self._kind, max_values=_RECORD_VALUES_MAX)
        return None


def lend_key(client: BaseClient[Any], application: ApplicationInfo, log: str) -> None:
    """Let a log without an encryption key use that of the log of results, or else that of the jobs' queues."""
    known = names_with_keys(client)
    results = application.prefix + RESULTS_LOG
    lenders = [results] if results in known else application.queues_with_keys
    borrow_key(client, log, known.intersection(lenders))


def _key(place: MessageLocation) -> bytes:
    return f"{place.queue}:{place.partition}:{place.offset}".encode()


def place_of(message: BaseMessage) -> MessageLocation:
    return MessageLocation(message.queue, message.partition, message.offset)


def call_digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:32]


async def find_application(client: BaseClient[Any], queue: str) -> ApplicationInfo:
    """Find the application that a queue belongs to. Raises: RaftqError."""
    queues = owner_by_name(await client.list_queues())
    prefix = owner_of(queue, queues)
    with_keys = [name for name in names_with_keys(client) if belongs_to(prefix, name, queues)]
    return ApplicationInfo(prefix, queues_with_keys=[queue] if queue in with_keys else with_keys)


async def ended_jobs(client: BaseClient[Any], queue: str, jobs: Sequence[JobRef]) -> list[JobRef]:
    """Return those jobs that are neither waiting, running nor dead. It needs the send permission.

    Raises: RaftqError.
    """
    positions = [(job.place.partition, job.place.offset) for job in jobs]
    statuses = await client.message_status(queue, positions)
    pairs = zip(jobs, statuses, strict=True)
    return [job for job, status in pairs if status.state not in _UNFINISHED_STATES]


async def runnable_job(client: BaseClient[Any], job: JobRef) -> WalkedMessage | None:
    """Return the job's message if it can still run, if only after a redrive. Raises: RaftqError."""
    queue, partition, offset = job.place
    found: list[WalkedMessage] = []
    with suppress(QueueNotFound):
        messages = await MessageWalker.open(client, queue)
        if not 0 <= partition < messages.partitions:
            return None
        detail = await messages.detail_at(partition, offset)
        # A former dead letter was forwarded or purged, so it cannot be redriven.
        if detail.state in _UNFINISHED_STATES and detail.reason not in FORMER_DEAD_LETTERS:
            async for step in messages.read(partition, [detail]):
                found += step.found
    return next((held for held in found if JobRef.of_message(held.message) == job), None)


class OwnQueues:
    """The queues of one application."""

    def __init__(self, client: BaseClient[Any], application: ApplicationInfo) -> None:
        self._declares = application.declares
        self._prefix = application.prefix
        self._owners = OwnerLookup(client)

    async def has(self, queue: str) -> bool:
        """Return whether the application's records may name this queue. Raises: RaftqError."""
        return self._declares(queue) or await self._owners.belongs_to(self._prefix, queue)

    def surely_has(self, queue: str) -> bool:
        """Return whether the queue is declared, or `has` has found the application's label on it."""
        return self._declares(queue) or self._owners.is_labeled(self._prefix, queue)


class FailureNote(msgspec.Struct, array_like=True):
    """The place in the code where one attempt has failed. A message has a list of these."""

    job_digest: str
    """A hash of the job's id. The id itself would give the log's readers access to the job."""
    error_type: str
    location: str


def error_type(error: str) -> str:
    """Return the start of an error's text, which has none of a job's data."""
    return error.partition(":")[0][:80]


async def read_failure(client: BaseClient[Any], log: str, job_id: str, *, since: float) -> FailureNote | None:
    """Return the job's last note, if it was written after `since`. Raises: RaftqError."""
    found = None
    wanted = call_digest(job_id)
    async for message in _newest_messages(client, log, _FAILURE_MESSAGES_MAX, since=since):
        if wanted.encode() in message.body:
            with suppress(ValueError):
                notes = decode_record(message.body, list[FailureNote], max_values=_NOTE_VALUES_MAX)
                found = next((each for each in reversed(notes) if each.job_digest == wanted), found)
    return found


async def _newest_messages(
    client: BaseClient[Any], log: str, count: int, *, since: float = 0.0
) -> AsyncGenerator[BaseMessage]:
    messages = await MessageWalker.open(client, log)
    offsets = await messages.retained(0, since=since, newest=count)
    readable = unreadable = 0
    if offsets:
        async for step in messages.read(0, [MessageStateRange(offsets.start, offsets.stop, "unknown")]):
            readable += len(step.found)
            unreadable += step.unreadable
            for held in step.found:
                yield held.message
    if unreadable and not readable:
        raise AccessDenied(f"{log!r} cannot be decrypted; give its key with encryption_keys")
