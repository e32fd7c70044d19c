"""Reads an application's abort log or progress log in order, and keeps each record as long as its job needs it.

Each worker rewrites the old records of jobs that can still run. Retention deletes the others. Aborts
have a long retention, so workers with the manage permission delete those sooner.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Container
from contextlib import aclosing, suppress
from typing import Any, Final, Generic

from raftq.calls.job_logs import JobLog, JobRecord, JobRef, Record, runnable_job
from raftq.calls.progress import first_job
from raftq.client.client import BaseClient
from raftq.client.message_walk import MessageWalker
from raftq.client.options import Start
from raftq.client.ports import SECOND_US
from raftq.client.queue_lookup import may_exist
from raftq.client.results import QueueSummary
from raftq.errors import (
    AccessDenied,
    Conflict,
    InvalidArgument,
    OffsetOutOfRange,
    ProtocolError,
    QueueNotFound,
    RaftqError,
)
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

    async def read(
        self, found: QueueSummary, *, follow: bool
    ) -> AsyncGenerator[tuple[Record, float]]:
        """Yield each record with the time of its write. The record at which the caller stops is yielded again.

        Raises: RaftqError.
        """
        client = self._log.client
        if found.id != self._queue_id:
            self._queue_id = found.id
            self._position = 0
        while True:
            start: Start = self._position or "earliest"
            reader = client.reader(found.name, partition=0, start=start, follow=follow)
            try:
                async for message in reader:
                    if (record := self._log.decode(message)) is not None:
                        yield record, message.source.log_time_us(message.offset) / SECOND_US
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
    """Tells which jobs are in dead-letter queues. It reads such a queue at most once in a pass of a renewer."""

    def __init__(self, client: BaseClient[Any]) -> None:
        self._client = client
        self._found: dict[str, set[JobRef]] = {}
        self._read_in_pass: set[str] = set()

    def begin_pass(self) -> None:
        self._read_in_pass.clear()

    async def has(self, record: JobRecord) -> bool:
        """Return whether the record's job is there, or was at the last reading. Raises: RaftqError."""
        queue = record.live_job.place.queue
        if record.job not in self._found.get(queue, ()) and queue not in self._read_in_pass:
            self._found[queue] = await self._read(queue)
            self._read_in_pass.add(queue)
        is_found = record.job in self._found[queue]
        self._found[queue].discard(record.job)  # Its next renewal needs a new reading.
        return is_found

    async def _read(self, queue: str) -> set[JobRef]:
        jobs: set[JobRef] = set()
        with suppress(QueueNotFound, InvalidArgument):  # It may have no default subscription.
            holder = (await self._client.get_queue(queue)).config.get("dead_letter_queue")
            if not holder or not await is_granted(self._client, "receive", holder):
                return jobs
            letters = await MessageWalker.open(self._client, holder)
            for row in (await self._client.describe_queue(holder)).partitions:
                async for step in letters.walk(
                    row.partition, range(row.next_offset), tried=None, keeps=lambda _: True
                ):
                    jobs.update(filter(None, (first_job(each.message) for each in step.found)))
        return jobs


class RecordRenewer(Generic[Record]):
    """Renews the old records of jobs that are still in `queues`, or among the `letters`.

    With `removes_ended`, it removes the others.
    """

    def __init__(
        self,
        log: JobLog[Record],
        queues: Container[str],
        *,
        removes_ended: bool = False,
        letters: ForwardedJobs | None = None,
    ) -> None:
        self._log = log
        self._queues = queues
        self._removes_ended = removes_ended
        self._letters = letters
        self._tail = LogTail(log)
        self.is_log_absent = False
        """Whether the log was missing or forbidden when it was last checked."""

    async def run(self) -> None:
        """Make the first pass at once, because a worker with `burst` may never live to see a second."""
        pause = _RENEWAL_SECONDS_MAX
        while True:
            try:
                if found := await self._find():
                    retention = found.config.get("retain_seconds_us", 0) / SECOND_US or math.inf
                    pause = min(retention / _PASSES_PER_RETENTION, _RENEWAL_SECONDS_MAX)
                    await self._renew_older(found, retention / 2)
            except RaftqError as error:
                if not error.retriable:
                    warn_of_problem(self._log.name, error)
            await asyncio.sleep(pause)

    async def _find(self) -> QueueSummary | None:
        client, name = self._log.client, self._log.name
        # Otherwise, without a metadata quorum, jobs would wait to read a log that was never created.
        exists = await may_exist(client, name, accepts_stale=True)
        is_usable = exists and await may_read(client, name)
        found = await self._log.find() if is_usable else None
        self.is_log_absent = found is None
        return found

    async def _renew_older(self, found: QueueSummary, seconds: float) -> None:
        client = self._log.client
        may_remove = self._removes_ended and await is_granted(client, "manage", found.name)
        if may_remove:
            seconds = min(seconds, _REVIEW_SECONDS)
        if self._letters is not None:
            self._letters.begin_pass()
        newest = client._router.outside.clock.wall() / SECOND_US - seconds  # noqa: SLF001
        async with aclosing(self._tail.read(found, follow=False)) as records:
            async for record, written_at in records:
                if written_at > newest:
                    return
                if not record.has_ended and record.live_job.place.queue in self._queues:
                    await self._renew(found, record, may_remove=may_remove)

    async def _renew(self, found: QueueSummary, record: Record, *, may_remove: bool) -> None:
        is_runnable = await runnable_job(self._log.client, record.live_job) is not None
        if not is_runnable and not (self._letters and await self._letters.has(record)):
            if may_remove:
                await self._log.remove(record)
            return
        latest, version = await self._log.read(record.job.place)
        if latest == record:
            with suppress(Conflict):  # A newer record needs no renewal.
                await self._log.write(found, record, version=version)
