"""Records the source lines at which a worker's jobs failed, and the schedules that it lacks, for the tools.

The source lines are called notes. They go to a log in the background, and `raftq.jobs.calls.job_logs` reads them.

Rules:

1. No job waits for a note, or fails with one. A worker may lack the grants for the log.
2. The log is created by the first note that needs it, or by `show_prefix`, so that its name reveals the prefix.
3. Nothing about an encrypted queue is written to a log that is not encrypted.
4. A job that succeeds causes no write. Failures that follow each other closely share one.
5. A user with a quota creates no log. Notes would use up the quota that its queues and jobs need.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final

import msgspec

from raftq import Producer
from raftq.base.env import ambient
from raftq.base.limits import MIB
from raftq.base.task_groups import cancel_all
from raftq.base.text.display import escape
from raftq.base.wire import operations as ops
from raftq.client import tracing
from raftq.client.internal.control_requests import BaseClient, ControlRequests
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import AccessDenied, ConnectionFailed, InvalidArgument, QueueNotFound, RaftqError, Throttled
from raftq.jobs.calls.format import MalformedTask, decode
from raftq.jobs.calls.job_logs import FailureNote, call_digest, error_type
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.job_queues import labeled_prefix
from raftq.jobs.calls.log_names import APPLICATION_LOGS, FAILURES_LOG
from raftq.jobs.calls.log_setup import borrow_key, may_exist
from raftq.jobs.core.app_settings import RESULTS_LOG, Settings
from raftq.jobs.core.log_access import is_granted
from raftq.jobs.core.task_queues import provide_log
from raftq.jobs.core.workload import TaskSchedule
from raftq.worker.jobs import JobEnding
from raftq.worker.schedule_records import mark_removed
from raftq.worker.worker_log import log

_RETENTION: Final = {"retain_seconds": 7 * 86_400, "retain_bytes": 16 * MIB}
_FAILURES_MAX: Final = 1_000
"""The most failures in one message. Of more between two writes, only the newest are recorded."""
_FAILURE_PAUSE_SECONDS: Final = 0.25
_REFUSAL_PAUSE_SECONDS: Final = 60.0
_PREFIX_PAUSE_SECONDS: Final = 1.0
_CLOSE_SECONDS: Final = 2.0
_START_SECONDS: Final = 5.0


async def has_storage_quota(client: BaseClient[Any]) -> bool:
    """Return whether the client's user has a storage quota. Raises: RaftqError."""
    caller = await ControlRequests(client).call(ops.WHOAMI())
    return caller["has_storage_quota"]


class _NoteLog:
    """Creates and appends to the failure log, for a worker that uses `queues`."""

    def __init__(self, client: BaseClient[Any], settings: Settings, queues: Sequence[str]) -> None:
        self.name = settings.queue_prefix + FAILURES_LOG  # The prefix tells a cluster's applications apart.
        self.queues = queues
        self._client = client
        self._settings = settings
        self._producer: Producer | None = None
        self._checked_id: int | None = None
        self._refused_at: float | None = None

    @property
    def is_refused(self) -> bool:
        """Whether a write was refused recently, so that another would only repeat the error."""
        refused_at = self._refused_at
        return refused_at is not None and ambient.monotonic_seconds() - refused_at < _REFUSAL_PAUSE_SECONDS

    @contextmanager
    def ignoring_errors(self) -> Iterator[None]:
        """Suppress every `RaftqError` of the block (rule 1), and log the first refusal."""
        try:
            yield
        except RaftqError as error:
            self._note_error(error)

    def _note_error(self, error: RaftqError) -> None:
        self._checked_id = None
        is_transient = error.retriable and not isinstance(error, Throttled)
        if is_transient or isinstance(error, QueueNotFound):
            return
        if self._refused_at is None:
            log.info(
                "`raftq job` and the dashboard will lack this worker's notes in %r: %s", self.name, escape(str(error))
            )
        self._refused_at = ambient.monotonic_seconds()

    async def check_grant(self) -> None:
        """Check the permission before sending: a denied request counts towards alerts. Raises: RaftqError."""
        user = await self._client.whoami()
        if not user.may("send", self.name):
            raise AccessDenied(f"user {user.name!r} lacks the permission send on that log")

    async def _check_quota(self) -> None:
        """Refuse to create the log for a user with a storage quota (rule 5). Raises: RaftqError."""
        if await may_exist(self._client, self.name):
            return
        if await has_storage_quota(self._client):
            raise InvalidArgument(
                "a new log could use up this user's quota; an administrator can create it, "
                "as docs/tasks/deploying.md shows"
            )

    async def provide(self) -> None:
        """Create the log if it is missing, check its encryption, and open a producer. Raises: RaftqError."""
        if self._checked_id is not None:
            with suppress(QueueNotFound):
                if (await self._client.get_queue(self.name)).id == self._checked_id:
                    return
        await self.check_grant()
        await self._check_quota()
        queues = [await self._client.get_queue(name) for name in self.queues]
        has_encrypted_queue = any(queue.config.get("encrypted") for queue in queues)
        prefix = self._settings.queue_prefix
        found = await provide_log(self._client, prefix, FAILURES_LOG, self._new_log, self.queues)
        if found.config.get("encrypted"):
            # The log uses those queues' encryption key.
            borrow_key(self._client, self.name, self._key_sources())
        elif has_encrypted_queue:
            raise InvalidArgument("that log is not encrypted, but a queue is; delete the log")
        self.drop_pending()
        self._producer = self._client.producer(self.name)
        await self._producer.open()
        self._checked_id = found.id

    def _new_log(self, *, has_encrypted_sibling: bool) -> dict[str, Any]:
        is_encrypted = has_encrypted_sibling or self._settings.encrypts_logs
        return {"encrypted": is_encrypted, "audit_retention": 0, **_RETENTION}

    async def show_prefix(self) -> None:
        """Create the log if no label and no other log tells tools the application's prefix.

        They would otherwise write an abort to a log that no worker reads. Adding a label instead
        would make the `create_queue` of another program fail. It retries through an outage.
        """
        while not self.is_refused:
            try:
                is_needed = not await self._is_prefix_known()
                if is_needed and await is_granted(self._client, "manage", self.name):
                    await self.provide()
                return
            except RaftqError as error:
                self._note_error(error)
            if not self.is_refused:
                await asyncio.sleep(_PREFIX_PAUSE_SECONDS)

    async def _is_prefix_known(self) -> bool:
        prefix = self._settings.queue_prefix
        if not prefix:
            return True
        queues = [await self._client.get_queue(name) for name in self.queues]
        if all(labeled_prefix(queue) is not None for queue in queues):
            return True
        for name in APPLICATION_LOGS:
            if await may_exist(self._client, prefix + name):
                return True
        return False

    def _key_sources(self) -> list[str]:
        """Return the queues whose key a log without its own takes: the result log, or else the job queues."""
        with_keys = self._settings.queues_with_keys
        results = self._settings.queue_prefix + RESULTS_LOG
        return [results] if results in with_keys else with_keys

    async def append(self, note: object) -> None:
        """Append one note as JSON. Raises: RaftqError."""
        assert self._producer is not None, "`provide` comes first"
        # `nested` keeps the send out of traces.
        await tracing.nested(partial(self._producer.send, msgspec.json.encode(note)))

    def drop_pending(self) -> None:
        """Give up the notes in flight, for which the client's `close` would wait through an outage."""
        if self._producer is not None:
            self._producer.stop(ConnectionFailed("the note was given up"))


class _FailureWriter:
    """Batches and writes the source lines at which attempts have failed."""

    def __init__(self, notes: _NoteLog) -> None:
        self._log = notes
        self._pending: deque[FailureNote] = deque(maxlen=_FAILURES_MAX)
        self._has_pending = asyncio.Event()
        self._writing = asyncio.Lock()

    def add(self, note: FailureNote) -> None:
        if not self._log.is_refused:
            self._pending.append(note)
            self._has_pending.set()

    async def run(self) -> None:
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            await self.write()
            await asyncio.sleep(_FAILURE_PAUSE_SECONDS)

    async def write(self) -> None:
        async with self._writing:
            if not self._pending or self._log.is_refused:
                return
            with self._log.ignoring_errors():
                await self._log.provide()
                notes = list(self._pending)
                self._pending.clear()
                await self._log.append(notes)


async def show_prefix(client: BaseClient[Any], settings: Settings, queues: Sequence[str]) -> None:
    """Let tools find the prefix of these queues, for a worker that writes no notes."""
    await _NoteLog(client, settings, queues).show_prefix()


class NoteWriters:
    """Writes one worker's notes from its creation until `close`, on the client's thread."""

    def __init__(
        self, client: BaseClient[Any], settings: Settings, queue_names: Sequence[str], schedules: Sequence[TaskSchedule]
    ) -> None:
        consumed = [settings.queue(name) for name in queue_names]
        self._log = _NoteLog(client, settings, consumed)
        self._failures = _FailureWriter(self._log)
        marking = mark_removed(client, settings.queue_prefix, consumed, [each.schedule for each in schedules])
        self._marking = asyncio.create_task(marking)
        self._tasks = [asyncio.create_task(self._failures.run()), self._marking]

    async def show_prefix(self) -> None:
        """Let tools find the application's prefix. If that takes long, it goes on in the background."""
        showing = asyncio.create_task(self._log.show_prefix())
        self._tasks.append(showing)
        await asyncio.wait([showing], timeout=_START_SECONDS)

    def job_ended(self, message: BaseMessage, ending: JobEnding) -> None:
        if ending.failure and ending.location:
            with suppress(MalformedTask):
                digest = call_digest(str(JobId.of(decode(message.body), message)))
                self._failures.add(FailureNote(digest, error_type(ending.failure), ending.location))

    async def close(self, seconds: float) -> None:
        """Write what is pending. An outage holds up the worker's stop only briefly."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(seconds, _CLOSE_SECONDS)):
                    await self._failures.write()
                    await self._marking
        finally:
            await cancel_all(self._tasks)
            self._log.drop_pending()
