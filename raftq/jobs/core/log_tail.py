"""Reads an application's abort log or progress log in order, and keeps each record as long as its job needs it.

Each worker rewrites the old records of jobs that can still run. Retention deletes the others. Aborts
have a long retention, so workers with the manage permission delete those sooner.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Container
from contextlib import aclosing, suppress
from typing import Any, Final, Generic

from raftq import QueueSummary
from raftq.base.limits import SECOND
from raftq.base.reserved_names import FIRST_JOB_HEADER
from raftq.client.internal.client_state import outside_of
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_walk import Choice, MessageWalker
from raftq.errors import AccessDenied, Conflict, OffsetOutOfRange, ProtocolError, QueueNotFound, RaftqError
from raftq.jobs.calls.job_logs import JobLog, JobRecord, Record, runnable_job
from raftq.jobs.calls.job_progress import first_job
from raftq.jobs.calls.log_setup import may_exist
from raftq.jobs.core.log_access import is_granted, may_read, warn_of_problem

_RENEWAL_SECONDS_MAX: Final = 60.0
_PASSES_PER_RETENTION: Final = 8
_REVIEW_SECONDS: Final = 86_400.0
"""The age at which an ended job's abort is removed. Until then, it can stop an attempt whose worker was cut off."""


class LogTail(Generic[Record]):
    """A reader that remembers its offset in a log. It starts over if the log is deleted and created again."""

    def __init__(self, log: JobLog[Record]) -> None:
        self._log = log
        self._queue_id: int | None = None
        self._position = 0

    async def read(self, found: QueueSummary, *, follow: bool) -> AsyncGenerator[tuple[Record, float]]:
        """Yield each record with the time of its write. The record at which the caller stops is yielded again.

        Raises: RaftqError.
        """
        client = self._log.client
        if found.id != self._queue_id:
            self._queue_id = found.id
            self._position = 0
        while True:
            reader = client.reader(
                found.name, partition=0, start=self._position or "earliest", follow=follow, skip_duplicates=False
            )
            try:
                async for message in reader:
                    if (record := self._log.decode(message)) is not None:
                        yield record, message.source.log_time_us(message.offset) / SECOND
                    self._position = message.offset + 1
            except OffsetOutOfRange:
                self._position = 0
            except (AccessDenied, ProtocolError) as error:
                # A record with an unknown key must not hide the later ones.
                if reader.next_offset is None or not await may_read(client, found.name):
                    raise
                warn_of_problem(found.name, error)
                self._position = reader.next_offset + 1
            else:
                return
            finally:
                await reader.close()


class ForwardedJobs:
    """Tells which jobs are in dead-letter queues, or have come back from one, during one pass of a renewer."""

    def __init__(self, client: BaseClient[Any]) -> None:
        self._client = client
        self._found: dict[str, set[int]] = {}
        """By queue, the hashes of the first jobs. They take little memory, and a collision only renews a record."""
        self.has_scanned = False

    async def has(self, record: JobRecord) -> bool:
        """Return whether the record's job is among them. Raises: RaftqError."""
        queue = record.live_job.place.queue
        if queue not in self._found:
            self._found[queue] = await self._read(queue)
        return hash(record.job) in self._found[queue]

    async def _read(self, queue: str) -> set[int]:
        holder = None
        with suppress(QueueNotFound):
            holder = (await self._client.get_queue(queue)).config.get("dead_letter_queue")
        if not holder:
            return set()
        self.has_scanned = True
        may_receive = await is_granted(self._client, "receive", holder)
        letters = await self._scan(holder) if may_receive else set()
        # A copy is sent before its dead letter is removed, so this order misses none that is returning.
        letters |= await self._scan(queue, lambda message: FIRST_JOB_HEADER in message.headers)
        return letters

    async def _scan(self, queue: str, only: Choice | None = None) -> set[int]:
        found: set[int] = set()
        try:
            messages = await MessageWalker.open(self._client, queue, only=only)
            for row in (await self._client.describe_queue(queue)).partitions:
                async for step in messages.walk(
                    row.partition, range(row.next_offset), tried=None, keeps=lambda _: True
                ):
                    jobs = (first_job(each.message) for each in step.found)
                    found.update(hash(job) for job in jobs if job is not None)
        except RaftqError as error:
            # A queue that can never be read, as without a default subscription, must not stop all renewals.
            if error.retriable:
                raise
        return found


class RecordRenewer(Generic[Record]):
    """Renews the old records of jobs that are still in `queues`, or with `follows_letters` are `ForwardedJobs`.

    With `removes_ended`, it removes the others.
    """

    def __init__(
        self, log: JobLog[Record], queues: Container[str], *, removes_ended: bool = False, follows_letters: bool = False
    ) -> None:
        self._log = log
        self._queues = queues
        self._removes_ended = removes_ended
        self._follows_letters = follows_letters
        self._tail = LogTail(log)
        self.is_log_absent = False
        """Whether the log was missing or forbidden when it was last checked."""

    async def run(self) -> None:
        """Make the first pass at once, because a worker with `burst` may never live to see a second."""
        pause = _RENEWAL_SECONDS_MAX
        while True:
            has_scanned = False
            try:
                if found := await self._find():
                    retention = found.config.get("retain_seconds_us", 0) / SECOND or math.inf
                    pause = min(retention / _PASSES_PER_RETENTION, _RENEWAL_SECONDS_MAX)
                    has_scanned = await self._renew_older(found, retention / 2)
            except RaftqError as error:
                if not error.retriable:
                    warn_of_problem(self._log.name, error)
            # Otherwise each worker could read a deep queue every minute.
            await asyncio.sleep(retention / _PASSES_PER_RETENTION if has_scanned else pause)

    async def _find(self) -> QueueSummary | None:
        client, name = self._log.client, self._log.name
        # Otherwise, without a metadata quorum, jobs would wait to read a log that was never created.
        exists = await may_exist(client, name, accepts_stale=True)
        is_usable = exists and await may_read(client, name)
        found = await self._log.find() if is_usable else None
        self.is_log_absent = found is None
        return found

    async def _renew_older(self, found: QueueSummary, seconds: float) -> bool:
        """Make one pass, and return whether it had to scan a queue."""
        client = self._log.client
        may_remove = self._removes_ended and await is_granted(client, "manage", found.name)
        if may_remove:
            seconds = min(seconds, _REVIEW_SECONDS)
        letters = ForwardedJobs(client)
        newest = outside_of(client).clock.wall() / SECOND - seconds
        async with aclosing(self._tail.read(found, follow=False)) as records:
            async for record, written_at in records:
                if written_at > newest:
                    break
                if not record.has_ended and record.live_job.place.queue in self._queues:
                    await self._renew(found, record, letters, may_remove=may_remove)
        return letters.has_scanned

    async def _renew(self, found: QueueSummary, record: Record, letters: ForwardedJobs, *, may_remove: bool) -> None:
        is_runnable = await runnable_job(self._log.client, record.live_job) is not None
        if not is_runnable and not (self._follows_letters and await letters.has(record)):
            # A queue that is missing may have moved to another cluster, with the job.
            if may_remove and await may_exist(self._log.client, record.live_job.place.queue):
                await self._log.remove(record)
            return
        latest, version = await self._log.read(record.job.place)
        if latest == record:
            with suppress(Conflict):  # A newer record needs no renewal.
                await self._log.write(found, record, version=version)
