"""Connects a worker to its application's abort log and progress log.

The generic worker (`raftq.worker`) knows only the `JobMonitor` protocol. This is its implementation for
`Jobs` and Django: it tells which jobs are aborted, and stores the progress that tasks report.

A task reports its progress with `current().report`, and a later attempt reads the record to resume the job.

Rules:
1. Each write of progress is a compare-and-set: it names the version that it replaces.
2. An attempt replaces another's record only if the queue confirms, after that record was read, that the
   attempt's delivery is still valid. Delivery counts cannot order attempts: a redrive or restore resets them.
3. A record of a job in an encrypted queue is encrypted, also in an older, plain log.
4. A job runs even if its worker may not use the log. But an outage never passes for "no progress",
   which would start a long job over.
5. A copy never replaces another job's record at the position that it names, because any sender can name one.

A federation's worker uses the abort log of each cluster that has or had a part of its queues (`FederatedMonitor`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from raftq import BlockingFederatedMessage, FederatedMessage, QueueSummary
from raftq.base.env import ambient
from raftq.base.task_groups import together
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_copies import BaseMessage
from raftq.errors import Conflict, QueueInStandby, QueueNotFound, RaftqError
from raftq.federation.internal.worker_client import MemberClient, WorkerClient
from raftq.jobs.calls.aborts import abort_log
from raftq.jobs.calls.job_logs import JobRef
from raftq.jobs.calls.job_progress import ProgressLog, ProgressRecord, first_job, progress_log, progress_owner
from raftq.jobs.calls.job_summary import MessageLocation
from raftq.jobs.calls.log_names import ABORTS_LOG
from raftq.jobs.calls.log_setup import may_exist
from raftq.jobs.core.abort_watch import AbortWatch
from raftq.jobs.core.app_settings import Settings, application_with
from raftq.jobs.core.log_access import CachedPermission, warn_of_problem
from raftq.jobs.core.log_tail import RecordRenewer
from raftq.jobs.core.note_writers import show_prefix
from raftq.worker.control import Report
from raftq.worker.monitoring import AbortNack, ProgressStore

_FOLLOW_SECONDS: Final = 0.5
_SEARCH_SECONDS: Final = 3.0
"""How long a cluster without a part may hold up a worker's start. It is asked again after as long."""

_Result = TypeVar("_Result")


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


class ApplicationMonitor:
    """A `JobMonitor` for the jobs in these queues of an application."""

    def __init__(self, client: BaseClient[Any], settings: Settings, queue_names: Sequence[str]) -> None:
        queues = [settings.queue(name) for name in queue_names]
        application = application_with(settings)
        aborts = abort_log(client, application)
        progress = progress_log(client, application)
        self._client = client
        self._aborts = AbortWatch(aborts, queues)
        # A renewer rewrites the records of unfinished jobs before retention deletes them.
        self._abort_renewal = RecordRenewer(aborts, queues, removes_ended=True, follows_letters=True)
        self._progress = CheckedProgressLog(progress)  # It checks permissions and encryption.
        self._progress_renewal = RecordRenewer(progress, queues, follows_letters=True)
        self.wait_until_ready = self._aborts.wait_until_ready
        self.is_aborted = self._aborts.is_aborted
        self.look_up = self._aborts.look_up
        self.has_abort = self._aborts.has_abort

    async def run(self, on_abort: Callable[[], None]) -> None:
        await together(
            [
                self._aborts.follow(on_abort),
                self._aborts.sweep(on_abort),
                self._abort_renewal.run(),
                self._progress_renewal.run(),
            ]
        )

    async def choose_nack(self, message: BaseMessage) -> AbortNack:
        return await self._aborts.choose_nack(_job_in(message))

    async def cancel(self, message: BaseMessage) -> None:
        await self._aborts.finish(_job_in(message))

    def progress_store(self, message: BaseMessage, is_held: Callable[[], Awaitable[bool]]) -> AttemptProgress:
        """Return one attempt's store. `is_held` confirms that this worker still has the job in flight."""
        return AttemptProgress(self._progress, _job_in(message), first_job(message), is_held)

    def may_have_progress(self, message: BaseMessage) -> bool:
        """Return whether to read stored progress. A first delivery has some only after a redrive or restore."""
        has_log = self._progress.is_used or not self._progress_renewal.is_log_absent
        return message.delivery_count > 1 or has_log


def _job_in(message: BaseMessage) -> JobRef:
    job = JobRef.of_message(message)
    assert job is not None, "only a call is aborted or reports progress"
    return job


class FederatedMonitor:
    """A `JobMonitor` with one `ApplicationMonitor` for each cluster.

    Tools connect to one cluster, and write an abort to the log there.

    Rules:

    1. No call waits for a cluster that is down. That would stall the jobs of the others.
    2. An abort in any cluster counts, and the job is cancelled wherever it is. Its queue may have moved since the
       delivery. A record names the call, so it does not affect another job at the same position.
    3. A queue that moves leaves its aborts behind. So a worker keeps following a cluster that its queues have left,
       and a new worker follows every cluster that has the application's log. An aborted job would otherwise restart.
    """

    def __init__(self, client: WorkerClient, settings: Settings, queue_names: Sequence[str]) -> None:
        self._client = client
        self._settings = settings
        self._queue_names = queue_names
        self._monitors: dict[MemberClient, ApplicationMonitor] = {}
        self._has_started = asyncio.Event()

    async def run(self, on_abort: Callable[[], None]) -> None:
        """Start the clusters' monitors as the queues move."""
        async with asyncio.TaskGroup() as group:

            def follow(member: MemberClient) -> None:
                if member not in self._monitors:
                    self._monitors[member] = ApplicationMonitor(member, self._settings, self._queue_names)
                    group.create_task(self._monitors[member].run(on_abort))

            search = group.create_task(self._search_clusters(follow))
            holders: set[MemberClient] = set()
            while True:
                for member, queues in (await self._locate_queues()).items():
                    follow(member)
                    if member not in holders:
                        holders.add(member)
                        group.create_task(show_prefix(member, self._settings, queues))
                if not self._has_started.is_set():
                    await asyncio.wait([search], timeout=_SEARCH_SECONDS)
                    self._has_started.set()
                await asyncio.sleep(_FOLLOW_SECONDS)

    async def _locate_queues(self) -> dict[MemberClient, list[str]]:
        """Return the queues of each cluster, except those that cannot be looked up."""
        found: dict[MemberClient, list[str]] = {}
        for queue in map(self._settings.queue, self._queue_names):
            with suppress(RaftqError):
                for member in await self._client.members_with(queue):
                    found.setdefault(member, []).append(queue)
        return found

    async def _search_clusters(self, follow: Callable[[MemberClient], None]) -> None:
        """Follow each cluster that has the log of aborts (rule 3). One that refuses the worker is asked only once."""

        async def search(member: MemberClient) -> None:
            if await _through_outage(partial(may_exist, member, self._settings.queue_prefix + ABORTS_LOG)):
                follow(member)

        members = await _through_outage(self._client.registered_members)
        await together(map(search, members or ()))

    async def wait_until_ready(self) -> None:
        await self._has_started.wait()
        await self._on_all(lambda monitor: monitor.wait_until_ready())

    def is_aborted(self, message: BaseMessage) -> bool:
        return any(monitor.is_aborted(message) for monitor in self._monitors.values())

    async def look_up(self, message: BaseMessage) -> bool:
        monitors = list(self._monitors.items())
        return any(await together(_unless_down(member, monitor.look_up(message)) for member, monitor in monitors))

    async def choose_nack(self, message: BaseMessage) -> AbortNack:
        chosen = await self._on_own(message, lambda monitor: monitor.choose_nack(message))
        return chosen or AbortNack()

    async def cancel(self, message: BaseMessage) -> None:
        await self._on_all(lambda monitor: monitor.cancel(message))

    def progress_store(self, message: BaseMessage, is_held: Callable[[], Awaitable[bool]]) -> ProgressStore:
        del message, is_held
        raise AssertionError("only Django's tasks run in a federation, and they have no progress")

    async def _on_own(
        self, message: BaseMessage, work: Callable[[ApplicationMonitor], Coroutine[Any, Any, _Result]]
    ) -> _Result | None:
        """Ask the cluster that has delivered the message. Return None if it is down or has no part."""
        assert isinstance(message, (FederatedMessage, BlockingFederatedMessage))
        for member, monitor in self._monitors.items():
            if member.name == message.cluster:
                return await _unless_down(member, work(monitor))
        return None

    async def _on_all(self, work: Callable[[ApplicationMonitor], Coroutine[Any, Any, None]]) -> None:
        monitors = list(self._monitors.items())
        await together(_unless_down(member, work(monitor)) for member, monitor in monitors)


async def _unless_down(member: MemberClient, work: Coroutine[Any, Any, _Result]) -> _Result | None:
    with suppress(RaftqError):
        return await member.run(work)
    return None


async def _through_outage(request: Callable[[], Awaitable[_Result]]) -> _Result | None:
    """Repeat a request until it is answered. Return None if it is refused."""
    while True:
        try:
            return await request()
        except RaftqError as error:
            if not error.retriable:
                return None
        await asyncio.sleep(_SEARCH_SECONDS)
