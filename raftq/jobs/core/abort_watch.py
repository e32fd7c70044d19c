"""Follows the abort log for a worker, and cancels each aborted job that no worker is running.

`Job.abort` appends a record to the application's abort log, a raftq queue. The worker's monitor (`job_monitor.py`)
asks this module whether a delivered job has such a record.

Rules:

1. A worker reads the log before its first job, and then follows it. So no job costs a request.
2. A job that is redelivered after a crash is looked up, because the worker may be behind in the log.
3. Every worker of a queue completes its pending aborts, because the caller of `abort` may have died.
4. A queue dead-letters a job that is requeued past its expiry or its delivery limit. The job is redriven to
   be cancelled, but not before the other workers have found the log: they would run it.
5. A job that cannot be cancelled is requeued once, and then rejected. Otherwise it would be redelivered for
   ever, and block its key. The job's last error tells any worker that it was requeued once.
6. A log that is still a standby copy counts as down, because a promotion opens the queues one by one.
7. An abort also applies to the copy that a retry from a dead-letter queue sends, as it does after a redrive.
"""

import asyncio
import math
from collections.abc import Callable, Container
from contextlib import aclosing, suppress
from typing import Final

from raftq import QueueSummary
from raftq.base.backoff import Backoff
from raftq.base.endings import DELIVERY_LIMIT, TTL_EXPIRED
from raftq.base.reserved_names import FIRST_JOB_HEADER
from raftq.client.internal.message_copies import BaseMessage
from raftq.client.internal.message_walk import MessageStateRange
from raftq.errors import QueueInStandby, QueueNotFound, RaftqError
from raftq.jobs.calls.aborts import AbortLog
from raftq.jobs.calls.cancellations import record_cancellations
from raftq.jobs.calls.job_logs import JobRef, ended_jobs, place_of, runnable_job
from raftq.jobs.calls.job_progress import first_job
from raftq.jobs.calls.job_summary import MessageLocation
from raftq.jobs.calls.log_setup import may_exist
from raftq.jobs.core.log_access import is_granted, may_read, warn_of_problem
from raftq.jobs.core.log_tail import LogTail
from raftq.worker.monitoring import AbortNack

_POLL_SECONDS: Final = 1.0
"""How often a worker looks for a log that does not exist yet."""
_LOCAL_POLLS: Final = 60
"""After this many polls of its own node, a worker asks the leader, in case that node is cut off."""
_GRANTS_SECONDS: Final = 10.0
_LOOKUP_TIMEOUT_SECONDS: Final = 2.0
"""How long an outage may hold up the jobs of an application that may have no aborts at all."""
_SWEEP_SECONDS: Final = Backoff(first=1.0, limit=15.0)

_REMEMBERED_MAX: Final = 50_000

_LACKS_PERMISSION: Final = "aborted, but its worker needs the send permission on the queue to cancel it"
_HAS_OTHER_SUBSCRIPTIONS: Final = "aborted; it can be cancelled only if no other subscription has received it"


class AbortWatch:
    """Tracks the pending aborts of jobs in `queues`. No method raises a `RaftqError`."""

    def __init__(self, log: AbortLog, queues: Container[str]) -> None:
        self._log = log
        self._client = log.client
        self._queues = queues
        self._tail = LogTail(log)
        self._pending: dict[MessageLocation, JobRef] = {}
        """By `place` (queue, partition and offset). A `JobRef` adds a digest of the call, as places are reused."""
        self._remembered: dict[MessageLocation, JobRef] = {}
        """The latest aborts, also of jobs that have left their queues (rule 7), or whose queues have moved away."""
        self._is_forbidden = False
        self._is_missing = False
        self._found_at = math.inf
        self._is_ready = asyncio.Event()
        self._has_new_abort = asyncio.Event()

    async def wait_until_ready(self) -> None:
        """Wait until the existing aborts are read, or time out: the log may be down while the queues work."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._client.timeout):
                await self._is_ready.wait()

    def is_aborted(self, message: BaseMessage) -> bool:
        if not self._remembered:
            return False
        place = place_of(message)
        job = self._pending.get(place) or self._remembered.get(place)
        if job is not None and job == JobRef.of_message(message):
            return True
        first = first_job(message) if FIRST_JOB_HEADER in message.headers else None
        return first is not None and self._remembered.get(first.place) == first

    async def follow(self, on_abort: Callable[[], None]) -> None:
        while True:
            pause = _GRANTS_SECONDS
            try:
                self._is_forbidden = not await may_read(self._client, self._log.name)
                if not self._is_forbidden:
                    await self._read(await self._wait_for_log(), on_abort)
            except QueueInStandby as error:  # The worker's start keeps waiting (rule 6).
                warn_of_problem(self._log.name, error)
                await asyncio.sleep(_POLL_SECONDS)
                continue
            except RaftqError as error:
                if error.retriable or isinstance(error, QueueNotFound):
                    pause = _POLL_SECONDS
                else:
                    warn_of_problem(self._log.name, error)
            self._is_ready.set()
            await asyncio.sleep(pause)

    async def _wait_for_log(self) -> QueueSummary:
        while True:
            found = await self._log.find()
            self._is_missing = found is None
            if found is not None:
                self._found_at = asyncio.get_running_loop().time()
                return found
            self._is_ready.set()
            for _ in range(_LOCAL_POLLS):
                await asyncio.sleep(_POLL_SECONDS)
                if await may_exist(self._client, self._log.name, accepts_stale=True):
                    break

    async def _read(self, found: QueueSummary, on_abort: Callable[[], None]) -> None:
        for follow in False, True:
            async with aclosing(self._tail.read(found, follow=follow)) as records:
                async for record, _ in records:
                    if record.job.place.queue in self._queues:
                        self._pending[record.job.place] = record.job
                        self._remembered[record.job.place] = record.job
                        if len(self._remembered) > _REMEMBERED_MAX:
                            del self._remembered[next(iter(self._remembered))]
                        self._has_new_abort.set()
                        on_abort()
            self._is_ready.set()

    async def look_up(self, message: BaseMessage) -> bool:
        """Ask the cluster whether the job is aborted, without relying on what was read so far (rule 2)."""
        job = JobRef.of_message(message)
        return job is not None and await self.has_abort(job)

    async def has_abort(self, job: JobRef) -> bool:
        """Return whether the log has an abort of the job."""
        if self._is_forbidden:
            return False
        while True:
            try:
                async with asyncio.timeout(_LOOKUP_TIMEOUT_SECONDS if self._is_missing else None):
                    return await self._log.record_of(job) is not None
            except (RaftqError, TimeoutError) as error:
                if self._is_missing or (isinstance(error, RaftqError) and not error.retriable):
                    return False
            await asyncio.sleep(_POLL_SECONDS)

    async def sweep(self, on_abort: Callable[[], None]) -> None:
        """Keep cancelling the aborted jobs that are still pending, with backoff (rule 3)."""
        pauses = _SWEEP_SECONDS.pauses()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(next(pauses) if self._pending else None):
                    await self._has_new_abort.wait()
                pauses = _SWEEP_SECONDS.pauses()
                await asyncio.sleep(next(pauses))  # The job's own worker is usually done by then.
            self._has_new_abort.clear()
            on_abort()  # This worker may have prefetched a job since its abort.
            await self._forget_ended()
            for job in reversed(list(self._pending.values())):
                if await self.finish(job):
                    self._forget(job)

    async def _forget_ended(self) -> None:
        """Drop the aborts of ended jobs in bulk. A starting worker reads all the aborts in the log."""
        for queue in sorted({place.queue for place in self._pending}):
            jobs = [job for job in self._pending.values() if job.place.queue == queue]
            with suppress(RaftqError):
                if await is_granted(self._client, "send", queue):
                    for job in await ended_jobs(self._client, queue, jobs):
                        self._forget(job)

    def _forget(self, job: JobRef) -> None:
        if self._pending.get(job.place) == job:
            del self._pending[job.place]

    async def choose_nack(self, job: JobRef) -> AbortNack:
        """Decide whether the worker requeues or rejects an aborted job that it has received (rule 5)."""
        with suppress(RaftqError):
            if obstacle := await self._obstacle_to_cancelling(job.place.queue):
                held = await runnable_job(self._client, job)  # Its message, unless it has ended.
                has_returned = held is not None and held.detail.error == obstacle
                return AbortNack(obstacle, is_rejected=has_returned)
        return AbortNack()

    async def _obstacle_to_cancelling(self, queue: str) -> str:
        """Return why the queue may refuse to cancel a waiting job, or "". Raises: RaftqError."""
        if not await is_granted(self._client, "send", queue):
            return _LACKS_PERMISSION
        description = await self._client.describe_queue(queue)
        return _HAS_OTHER_SUBSCRIPTIONS if len(description.subscriptions) > 1 else ""

    async def finish(self, job: JobRef) -> bool:
        """Cancel the job unless it is in flight, and return whether it can no longer run."""
        try:
            return await self._finish(job)
        except RaftqError as error:
            if not error.retriable:
                warn_of_problem(job.place.queue, error)
            return False

    async def _finish(self, job: JobRef) -> bool:
        queue = job.place.queue
        held = await runnable_job(self._client, job)
        if held is None:
            return True
        if held.detail.state == "in_flight":
            return False
        if held.detail.state == "dead":
            known_seconds = asyncio.get_running_loop().time() - self._found_at
            if known_seconds < 2 * _POLL_SECONDS or not _was_dead_lettered_by_queue(held.detail):
                return False
            for permission in "manage", "send":
                if not await is_granted(self._client, permission, queue):
                    return False
            await self._client.redrive(queue, offsets=[held.receipt])
        if not await self._client.cancel(queue, held.receipt, ready=True):
            return False
        await record_cancellations(self._client, queue, [held])
        return True


def _was_dead_lettered_by_queue(detail: MessageStateRange) -> bool:
    """Return whether the queue dead-lettered the job when it was requeued, and no worker has failed it."""
    last = detail.attempts[-1] if detail.attempts else None
    has_failed = last is not None and last.outcome in {"nacked", "rejected"} and bool(last.error)
    return detail.reason in {DELIVERY_LIMIT, TTL_EXPIRED} and not has_failed
