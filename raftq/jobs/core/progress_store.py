"""Reads and writes the progress that tasks report with `current().report`, in the application's progress log.

A later attempt reads the record to resume the job. The worker reaches this module through `monitor.py`.

Rules:

1. Each write is a compare-and-set: it names the version that it replaces.
2. An attempt replaces another's record only if the queue confirms, after that record was read, that the
   attempt's delivery is still valid. Delivery counts cannot order attempts: a redrive or restore resets them.
3. A record of a job in an encrypted queue is encrypted, also in an older, plain log.
4. A job runs even if its worker may not use the log. But an outage never passes for "no progress",
   which would start a long job over.
5. A copy never replaces another job's record at the position that it names, because any sender can name one.
"""

import asyncio
from collections.abc import Awaitable, Callable

from raftq import QueueSummary
from raftq.base.env import ambient
from raftq.errors import Conflict, QueueInStandby, QueueNotFound, RaftqError
from raftq.jobs.calls.job_logs import JobRef
from raftq.jobs.calls.progress import ProgressLog, ProgressRecord, progress_owner
from raftq.jobs.calls.queue_lookup import may_exist
from raftq.jobs.calls.seen import MessageLocation
from raftq.jobs.core.log_access import CachedPermission, warn_of_problem
from raftq.worker.control import Report


class CheckedProgressLog:
    """The progress log, with checks of permissions. Raises: RaftqError."""

    def __init__(self, log: ProgressLog) -> None:
        self.name = log.name
        self._log = log
        self._receive = CachedPermission(log.client, "receive", log.name)
        self._send = CachedPermission(log.client, "send", log.name)
        self._manage = CachedPermission(log.client, "manage", log.name)
        self._checked: dict[str, QueueSummary] = {}
        self._encrypted_queues: set[str] = set()

    @property
    def is_used(self) -> bool:
        return bool(self._checked)

    async def read(self, place: MessageLocation) -> tuple[ProgressRecord | None, int | None]:
        await self._receive.require()
        return await self._log.read(place)

    async def owner_of(self, job: JobRef, first: JobRef) -> JobRef:
        await self._receive.require()
        return await progress_owner(self._log, job, first)

    async def write(self, record: ProgressRecord, version: int | None) -> int | None:
        await self._send.require()
        queue = record.live_job.place.queue  # A sender can name any queue as the first job's.
        try:
            return await self._write(queue, record, version)
        except QueueNotFound:  # The second try creates the log again.
            self._checked.clear()
        return await self._write(queue, record, None)

    async def _write(self, queue: str, record: ProgressRecord, version: int | None) -> int | None:
        log = await self._provide(queue)
        secret_of = queue if queue in self._encrypted_queues else None
        return await self._log.write(log, record, version=version, secret_of=secret_of)

    async def _provide(self, name: str) -> QueueSummary:
        if name not in self._checked:
            queue = await self._log.client.get_queue(name)
            may_create = await self._manage.is_given()
            if not may_create and not await may_exist(self._log.client, self.name):
                raise await self._log.creation_denied(queue)
            if queue.config.get("encrypted"):
                self._encrypted_queues.add(name)
            self._checked[name] = await self._log.provide(queue)
        return self._checked[name]


class AttemptProgress:
    """The `ProgressStore` of one attempt. `first` is the job of which it is a copy, if any."""

    def __init__(
        self, log: CheckedProgressLog, job: JobRef, first: JobRef | None, is_held: Callable[[], Awaitable[bool]]
    ) -> None:
        self._log = log
        self._job = job
        self._first = first
        self._owner: JobRef | None = None
        self._is_held = is_held
        self._attempt = ambient.random_hex(8)
        self._lock = asyncio.Lock()
        self._version: int | None = None
        self._previous: Report | None = None
        self._knows_previous = False
        self._is_superseded = False

    async def previous(self) -> Report | None:
        async with self._lock:
            try:
                if not self._knows_previous:
                    await self._read()
            except QueueInStandby:  # The log has the progress, and awaits its promotion (rule 4).
                raise
            except RaftqError as error:
                self._warn_or_raise(error)
        return self._previous

    async def write(self, report: Report, *, has_ended: bool) -> None:
        async with self._lock:
            try:
                await self._write(report, has_ended=has_ended)
            except RaftqError as error:
                self._warn_or_raise(error)

    def _warn_or_raise(self, error: RaftqError) -> None:
        """Raise the error of an outage, but only warn if the log cannot be used at all (rule 4)."""
        if error.retriable:
            raise error
        warn_of_problem(self._log.name, error)

    async def _find_owner(self) -> JobRef:
        if self._owner is None and self._first is not None:
            self._owner = await self._log.owner_of(self._job, self._first)
        return self._owner or self._job

    async def _write(self, report: Report, *, has_ended: bool) -> None:
        done, of, cursor = report
        while not self._is_superseded:
            owner = await self._find_owner()
            record = ProgressRecord(
                job=owner,
                copy=None if owner == self._job else self._job,
                has_ended=has_ended,
                attempt=self._attempt,
                done=done,
                of=of,
                cursor=cursor,
            )
            try:
                self._version = await self._log.write(record, self._version)
            except Conflict:
                await self._resolve_conflict(owner)
            else:
                self._knows_previous = True
                return

    async def _resolve_conflict(self, owner: JobRef) -> None:
        stored, version = await self._read()
        is_other_job = stored is not None and stored.job != owner
        if is_other_job and owner != self._job:  # Rule 5.
            self._owner = self._job
            self._version = None
            return
        is_own = stored is not None and stored.attempt == self._attempt
        self._is_superseded = not is_own and not await self._is_held()
        self._version = version

    async def _read(self) -> tuple[ProgressRecord | None, int | None]:
        owner = await self._find_owner()
        stored, version = await self._log.read(owner.place)
        is_first_read = not self._knows_previous
        self._knows_previous = True
        if is_first_read and stored and stored.job == owner and stored.attempt != self._attempt:
            self._previous = stored.done, stored.of, stored.cursor
        return stored, version
