"""Reads an application's abort log or progress log in order, and keeps each record as long as its job needs it.

Each worker rewrites the old records of jobs that can still run. Retention deletes the others. Aborts
have a long retention, so workers with the manage permission delete those sooner.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Container
from contextlib import aclosing, suppress
from typing import Final, Generic

from raftq.calls.job_logs import JobLog, Record, runnable_job
from raftq.client.options import Start
from raftq.client.ports import SECOND_US
from raftq.client.queue_lookup import may_exist
from raftq.client.results import QueueSummary
from raftq.errors import AccessDenied, Conflict, OffsetOutOfRange, ProtocolError, RaftqError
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


class RecordRenewer(Generic[Record]):
    """Renews the old records of jobs that are still in `queues`. With `removes_ended`, it removes those of ended ones."""

    def __init__(
        self, log: JobLog[Record], queues: Container[str], *, removes_ended: bool = False
    ) -> None:
        self._log = log
        self._queues = queues
        self._removes_ended = removes_ended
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
        clock = client._router.outside.clock  # noqa: SLF001 - the simulator replaces it.
        newest = clock.wall() / SECOND_US - seconds
        async with aclosing(self._tail.read(found, follow=False)) as records:
            async for record, written_at in records:
                if written_at > newest:
                    return
                if not record.has_ended and record.job.place.queue in self._queues:
                    await self._renew(found, record, may_remove=may_remove)

    async def _renew(self, found: QueueSummary, record: Record, *, may_remove: bool) -> None:
        if await runnable_job(self._log.client, record.job) is None:
            if may_remove:
                await self._log.remove(record)
            return
        latest, version = await self._log.read(record.job.place)
        if latest == record:
            with suppress(Conflict):  # A newer record needs no renewal.
                await self._log.write(found, record, version=version)
