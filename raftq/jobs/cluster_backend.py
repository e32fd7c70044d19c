"""The backend that `Jobs` uses with a real cluster: it enqueues jobs, finds them by id and tracks their status.

`ClusterJobs` sends and finds, `ClusterJob` implements the operations of a public `Job`, and `ClusterBackend`
adds the client thread. `testing.py` has the in-memory counterpart.
"""

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import msgspec

from raftq import MessageStatus, QueueSummary, Receipt
from raftq.base.backoff import Backoff
from raftq.base.endings import CANCELLED, FORWARDED
from raftq.base.env import ambient
from raftq.base.failure_texts import is_given_up
from raftq.base.task_groups import together
from raftq.client.internal.call_results import UNKNOWN
from raftq.client.internal.client_state import deadlock_check
from raftq.client.internal.client_thread import ClientThread
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_waits import MessageWaits
from raftq.client.internal.message_walk import MessageWalker, WalkedMessage
from raftq.client.internal.own_sends import OneMessage
from raftq.client.internal.stored_messages import StoredMessage, read_stored
from raftq.client.internal.waking import MessageWaker
from raftq.errors import (
    AccessDenied,
    InvalidArgument,
    InvalidQueueName,
    MessageTooLarge,
    QueueNotFound,
    RaftqError,
    Timeout,
)
from raftq.jobs.bulk import BulkSend
from raftq.jobs.calls.aborts import abort, abort_log
from raftq.jobs.calls.cancellations import record_cancellation
from raftq.jobs.calls.flows.abort import abort_flow
from raftq.jobs.calls.flows.flow_journal import FlowJournal
from raftq.jobs.calls.flows.flow_plan import FlowPlan, decode_plan, is_flow
from raftq.jobs.calls.flows.overview import has_begun, read_overview
from raftq.jobs.calls.format import InFlow, MalformedTask, decode
from raftq.jobs.calls.job_logs import ApplicationInfo, JobRef, OwnQueues, call_digest
from raftq.jobs.calls.job_messages import JobId, not_found
from raftq.jobs.calls.job_progress import CopySearch, Progress, first_job, progress_log, read_progress
from raftq.jobs.calls.job_queues import NO_WORKER_FOR_FLOWS, lacks_worker
from raftq.jobs.calls.job_state import PARKED_REASON, needs_records
from raftq.jobs.calls.job_summary import MessageLocation
from raftq.jobs.calls.log_names import FLOWS_QUEUE, JOURNAL_LOG
from raftq.jobs.calls.result_records import MemberErrors
from raftq.jobs.core.app_settings import Settings, application_with
from raftq.jobs.core.log_access import is_granted, may_read
from raftq.jobs.core.result_log import ResultLog
from raftq.jobs.core.task_queues import OutgoingCall, TaskQueues, deserves_second_try, is_ordered_by_key
from raftq.jobs.core.workload import QueueUse, new_queue
from raftq.jobs.definitions import TaskRegistry
from raftq.jobs.flows.flow import FlowSender
from raftq.jobs.flows.member_outcomes import EndedJob, PreviousSteps
from raftq.jobs.job import Job, JobOf, Result
from raftq.jobs.on_failure import check_call_size, check_failure_size
from raftq.jobs.outcomes import UNFINISHED, FinishedJob, describe_unfinished, finished_job, latest_outcome
from raftq.jobs.unique import SentCall, UniqueSender
from raftq.worker.grants import CheckedGrants, NeededGrant

_RETRY_SECONDS: Final = Backoff(first=0.005, limit=0.5)

_LOOK_SECONDS_MIN: Final = 2.0
"""However short the timeout of `result` is, one status request gets this long."""

_LAST_LOOK_SECONDS: Final = 0.5
"""The time for finding out, after the timeout, what the job is doing."""

_EARLY_ACK_SECONDS: Final = 2.0
"""How long the ack that a running task has made itself may take to reach the cluster."""

_READS_MAX: Final = 128
"""Thousands of jobs can end together. Reading all their results at once would hold up enqueues."""


class ResultWaiters:
    """The state that all callers of `Job.result` share: status polling, and a limit on concurrent reads."""

    def __init__(self, client: BaseClient[Any]) -> None:
        self.messages = MessageWaits(client)
        self._read_limits: dict[asyncio.AbstractEventLoop, asyncio.Semaphore] = {}
        """A forked process has another loop, and must not wait for its parent's reads."""

    def read_limit(self) -> asyncio.Semaphore:
        return self._read_limits.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(_READS_MAX))


class ClusterJob:
    """Tracks one job in a cluster, as the `JobTracker` behind a public `Job`.

    Without a `receipt`, the queue no longer has the message. `call_id`, the random id in the message's body,
    is None for a scheduled run, which has none, and for the sender of a duplicate, which lacks the original's.
    """

    has_ended = False
    copy_of: tuple[JobRef, JobRef] | None = None
    """This job and its first one, if it has come back from a dead-letter queue."""
    _copies: CopySearch | None = None
    _is_latest_copy = False

    def __init__(
        self,
        client: BaseClient[Any],
        results: ResultLog,
        waiting: ResultWaiters,
        job_id: JobId,
        receipt: Receipt | None,
        *,
        call_id: str | None,
        task_name: str,
        keeps_result: bool,
        is_remote: bool,
        application: ApplicationInfo,
    ) -> None:
        self.id = str(job_id)
        self.task_name = task_name
        self.keeps_result = keeps_result
        self._may_have_result = keeps_result or is_remote
        """This process lacks the code of a remote task, so only its workers know if it declares `keep_result`."""
        self._client = client
        self._results = results
        self._waiting = waiting
        self._job_id = job_id  # Queue, partition, offset, and the token that keys its results.
        self._receipt = receipt
        self._call_id = call_id
        self._application = application

    async def status(self) -> MessageStatus:
        status = await self._queues_status()
        if copy := await self._latest_copy(status):
            return await copy.status()
        if status.state == "acked":
            # Only an early ack can hide a failure, so a slow or forbidden log does not fail this call.
            with suppress(RaftqError, TimeoutError):
                async with asyncio.timeout(_LOOK_SECONDS_MIN):
                    if self._may_have_result and await may_read(self._client, self._results.name):
                        return (await self._ending(status)).status
        elif needs_records(status):
            return (await self._ending(status)).status
        return status

    async def _latest_copy(self, status: MessageStatus, *, searches_backlog: bool = False) -> "ClusterJob | None":
        """Return the job that stands for this one after a retry from a dead-letter queue, if the user may read it."""
        if status.reason != FORWARDED or self._is_latest_copy:
            return None
        if not await is_granted(self._client, "receive", self._job_id.queue):
            return None
        self._copies = self._copies or CopySearch(self._client, self._job_id, self.copy_of and self.copy_of[1])
        found = await self._copies.latest(searches_backlog=searches_backlog)
        if found is None:
            return None
        call = decode(found.message.body)
        copy = ClusterJob(
            self._client,
            self._results,
            self._waiting,
            JobId.of(call, found.message),
            found.receipt,
            call_id=call.id,
            task_name=self.task_name,
            keeps_result=self.keeps_result,
            is_remote=self._may_have_result,
            application=self._application,
        )
        copy._is_latest_copy = True
        return copy

    async def cancel(self) -> bool:
        if self._receipt is None:
            return False
        try:
            if await self._client.cancel(self._job_id.queue, self._receipt, ready=True):
                await self._record_cancellation()
                return True
        except QueueNotFound:
            return False
        copy = await self._latest_copy(await self._queues_status(), searches_backlog=True)
        return copy is not None and await copy.cancel()

    async def _record_cancellation(self) -> None:
        queue, partition, offset, _ = self._job_id

        async def provide_log() -> None:
            if await self._results.is_usable():
                await self._results.provide([queue.removeprefix(self._application.prefix)])

        place = MessageLocation(queue, partition, offset)
        await record_cancellation(self._client, self._application, place, provide_log=provide_log)

    async def run_now(self) -> bool:
        if self._receipt is None:
            return False
        try:
            if await self._is_given_up():
                return False
            [outcome] = await MessageWaker(self._client, self._job_id.queue).wake([self._receipt])
        except QueueNotFound:
            return False
        if outcome.state == "parked":  # Its delay is over nine years.
            raise InvalidArgument(f"the job {self.id} cannot run now: {PARKED_REASON}")
        return outcome.is_woken

    async def _is_given_up(self) -> bool:
        """Ask with the permission by which the caller has got the job: `send` to enqueue, or `receive` to find it."""
        if await is_granted(self._client, "send", self._job_id.queue):
            status = await self._queues_status()
            return is_given_up(status.state, status.error)
        messages = await MessageWalker.open(self._client, self._job_id.queue)
        if self._job_id.partition >= messages.partitions:  # The queue was created again.
            return False
        detail = await messages.detail_at(self._job_id.partition, self._job_id.offset)
        return is_given_up(detail.state, detail.error)

    async def abort(self, seconds: float | None) -> bool:
        if copy := await self._latest_copy(await self._queues_status(), searches_backlog=True):
            return await copy.abort(seconds)
        job = await self._stored_job()
        if job is None or self._receipt is None:
            return (await self._queues_status()).reason == CANCELLED
        log = abort_log(self._client, self._application)
        state = await abort(log, job, self._receipt, seconds=seconds)
        if state == "cancelled":
            await self._record_cancellation()
        return state == "cancelled"

    async def progress(self) -> Progress | None:
        queue, partition, offset, token = self._job_id
        log = progress_log(self._client, self._application)
        if self.copy_of is not None:
            return await read_progress(log, *self.copy_of)
        record, _ = await log.read(MessageLocation(queue, partition, offset))
        if record is None:
            return None
        is_own = record.job.call == call_digest(self._call_id or token)
        if not is_own and self._call_id is None and self._receipt is not None:
            # The sender of a duplicate does not know the original's call. But while its receipt
            # has a status, no other job can have taken its offset.
            stored = await self._stored_job()
            is_own = stored in {None, record.job} and await self._queues_status() != UNKNOWN
        return record.progress if is_own else None

    async def _stored_job(self) -> JobRef | None:
        """Return the job that is now stored at this job's partition and offset."""
        with suppress(QueueNotFound):
            if (stored := await _message_at(self._client, self._job_id)) is not None:
                return JobRef.of_message(stored.message)
        return None

    async def wait(self, seconds: float | None) -> FinishedJob:
        limit = None if seconds is None else max(seconds + _LAST_LOOK_SECONDS, _LOOK_SECONDS_MIN)
        problem = "the cluster is unavailable or slow, or this process is overloaded"
        with suppress(TimeoutError):
            async with asyncio.timeout(limit):
                job, status = await self._latest_after(seconds)
                if status.state not in UNFINISHED:
                    problem = f"it is {status.state}, but the log of results is slow or unavailable"
                    return await job._ending_through_outages(status)  # noqa: SLF001 - of this class.
                problem = describe_unfinished(status)
                problem += await self._why_unfinished(status)
        raise Timeout(f"the job {self.id} has no result after {seconds:g} s: {problem}")

    async def _why_unfinished(self, _status: MessageStatus, /) -> str:
        """Return a further clause for the text of a timeout, if there is more to say."""
        return ""

    async def _latest_after(self, seconds: float | None) -> tuple["ClusterJob", MessageStatus]:
        """As `_status_after`, for this job or else for its latest copy."""
        began = ambient.monotonic_seconds()
        status = await self._status_after(seconds)
        copy = await self._latest_copy(status)
        if copy is None:
            return self, status
        left = seconds and max(began + seconds - ambient.monotonic_seconds(), 0)
        return copy, await copy._status_after(left)  # noqa: SLF001 - of this class.

    async def _status_after(self, seconds: float | None) -> MessageStatus:
        """Return the status as soon as the job has ended, or else after `seconds`."""
        if self._receipt is None:
            return UNKNOWN
        if seconds != 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    return await self._waiting.messages.finished(self._job_id.queue, self._receipt)
        return await self._waiting.messages.status(self._job_id.queue, self._receipt)

    async def _ending_through_outages(self, status: MessageStatus) -> FinishedJob:
        if status.state == "discarded" or not self._may_have_records(status):
            return FinishedJob(status, None)
        pauses = _RETRY_SECONDS.pauses()
        while True:
            try:
                async with self._waiting.read_limit():
                    return await self._ending(status)
            except RaftqError as error:
                if not error.retriable:
                    raise
            await asyncio.sleep(next(pauses))

    async def _ending(self, status: MessageStatus) -> FinishedJob:
        """Add the result record. It is read after the status, because a worker writes it before it settles."""
        try:
            records = await self._records(status)
        except RaftqError:
            if status.state != "dead":
                raise
            records = []  # The queue's status must do without them.
        return finished_job(status, records, self.id, self._call_id)

    async def _queues_status(self) -> MessageStatus:
        if self._receipt is None:
            return UNKNOWN
        try:
            [status] = await self._client.message_status(self._job_id.queue, self._receipt)
        except QueueNotFound:
            return UNKNOWN
        return status

    def _may_have_records(self, status: MessageStatus) -> bool:
        """A late job has a record whatever its task, which matters only once its queue has forgotten it."""
        return self._may_have_result or status.state == "unknown"

    async def _records(self, status: MessageStatus) -> list[bytes]:
        """Read the records under the job's key. The sender of a duplicate also learns its original's call id."""
        if not self._may_have_records(status):
            return []
        if not self._may_have_result and not await may_read(self._client, self._results.name):
            return []
        try:
            records = await self._results.read(self._job_id.token)
        except AccessDenied:
            if self.keeps_result:
                raise
            return []  # A sender that only waits for the end needs no right to the log.
        if self._call_id is None and self._receipt is not None and self._receipt.duplicate:
            own = latest_outcome(records, self.id, None, queue_id=self._receipt.queue_id)
            if own is None and status.state == "unknown" and await self._is_queue_gone():
                return []  # The job may never have run, and the records are of other queues.
            self._call_id = own.call_id if own else await self._original_call_id()
        return records

    async def _is_queue_gone(self) -> bool:
        """Return whether the job's queue was deleted or replaced. A restored queue still leads to the result."""
        assert self._receipt is not None
        try:
            queue = await self._client.describe_queue(self._job_id.queue)
        except QueueNotFound:
            return True
        return queue.id != self._receipt.queue_id

    async def _original_call_id(self) -> str | None:
        """Read the call id from the stored message: a result from before a restore has another queue id."""
        with suppress(AccessDenied, QueueNotFound, MalformedTask):
            stored = await _message_at(self._client, self._job_id)
            if stored is not None:
                return decode(stored.message.body).id
        return None


class ClusterFlow(ClusterJob):
    """Tracks a flow (a workflow of several jobs), as the `JobTracker` behind its public `Job`."""

    async def status(self) -> MessageStatus:
        status = await super().status()
        errors = MemberErrors(self._client, self._application)
        return replace(status, error=await errors.added_to(status.error))

    async def wait(self, seconds: float | None) -> FinishedJob:
        status, outcome, _ = await super().wait(seconds)
        errors = MemberErrors(self._client, self._application)
        # The flow has ended, so an outage of a member's queue must not hold up its result for long.
        with suppress(TimeoutError):
            async with asyncio.timeout(None if seconds is None else max(seconds, _LOOK_SECONDS_MIN)):
                status = replace(status, error=await errors.added_to(status.error))
                if outcome is not None and outcome.state == "dead":
                    error = await errors.added_to(outcome.error)
                    outcome = msgspec.structs.replace(outcome, error=error)
        return FinishedJob(status, outcome)

    async def cancel(self) -> bool:
        """Cancel only a flow that has not begun, because the jobs that it has enqueued would go on."""
        if await has_begun(self._client, self._job_id):
            return (await self._queues_status()).reason == CANCELLED
        return await super().cancel()

    async def _why_unfinished(self, status: MessageStatus, /) -> str:
        if status.state == "ready":
            with suppress(RaftqError):
                [stats] = await self._client.queue_stats(self._job_id.queue)
                if lacks_worker(stats):
                    return f", and {NO_WORKER_FOR_FLOWS}"
        return ""

    async def abort(self, seconds: float | None) -> bool:
        plan = await self._plan()
        if plan is None or self._receipt is None:
            return (await self._queues_status()).reason == CANCELLED
        state = await abort_flow(await self._journal(), plan, self._receipt, seconds=seconds)
        if state == "cancelled":
            await self._record_cancellation()
        return state == "cancelled"

    async def progress(self) -> Progress | None:
        plan = await self._plan()
        if plan is None:
            return None
        has_succeeded = (await self.status()).state == "acked"
        overview = await read_overview(await self._journal(), plan, has_succeeded=has_succeeded)
        return overview.progress

    async def _journal(self) -> FlowJournal:
        return await FlowJournal.open(self._client, self._job_id, self._application)

    async def _plan(self) -> FlowPlan | None:
        """Return the flow's list of calls, unless its queue no longer has the message."""
        with suppress(QueueNotFound, MalformedTask):
            stored = await _message_at(self._client, self._job_id)
            if stored is not None and JobId.of(decode(stored.message.body), stored.message) == self._job_id:
                return decode_plan(stored.message.body)
        return None


async def _message_at(client: BaseClient[Any], job_id: JobId) -> StoredMessage | WalkedMessage | None:
    """Read a job's message. A dead letter outlasts the log's retention, so it is looked up separately."""
    queue, partition, offset, _ = job_id
    stored = await read_stored(client, queue, partition=partition, offset=offset)
    if stored is not None and not stored.is_absent:
        return stored
    with suppress(InvalidArgument):  # The queue may have no default subscription.
        messages = await MessageWalker.open(client, queue)
        return await messages.dead_at(partition, offset) or stored
    return stored


class ClusterJobs:
    """Sends and finds the jobs of one application, through a given client."""

    def __init__(self, client: BaseClient[Any], settings: Settings, tasks: TaskRegistry) -> None:
        self._client = client
        self.has_keys = bool(settings.key_names())
        self._settings = settings
        self._tasks = tasks
        self._queues = TaskQueues(client, settings, partial(tasks.new_queue, settings))
        self._results = ResultLog(client, self._queues, tasks.queues_with_results)
        self._waiting = ResultWaiters(client)
        self._application = application_with(settings)._replace(declared_queues=tasks.declared_queues)
        self._unique = UniqueSender(client, self._queues, self._results, tasks)
        self._flows = FlowSender(client, self._application, self._queues, self._results, tasks)
        self._flow_grants = CheckedGrants(client, "starting a flow")
        self._previous = PreviousSteps(client, settings.queue(JOURNAL_LOG))
        self._own_queues = OwnQueues(client, self._application)
        self._checked_for_results: set[str] = set()

    async def send(self, outgoing: OutgoingCall) -> ClusterJob:
        return self._track_sent(await self.store(outgoing))

    async def store(self, outgoing: OutgoingCall) -> SentCall:
        """Send a call without creating a tracker for its job. Raises: RaftqError."""
        await self._prepare(outgoing)
        if outgoing.unique is not None:
            return await self._unique.send(outgoing)
        return SentCall(outgoing, await self._queues.send(outgoing))

    async def send_many(self, calls: Sequence[OutgoingCall]) -> list[ClusterJob | RaftqError]:
        results = await BulkSend(calls, self._queues, self._unique, self._prepare).run()
        return [self._track_sent(each) if isinstance(each, SentCall) else each for each in results]

    async def send_flow(self, plan: FlowPlan, dedup_id: str | None = None) -> ClusterJob:
        queue = self._settings.queue(FLOWS_QUEUE)  # `queue` adds the application's prefix.
        await self._flow_grants.require(NeededGrant("send", queue))  # Queues are created first.
        call, receipt = await self._flows.send(plan, dedup_id)
        assert call.id is not None
        job_id = JobId.at(call, call.id, queue=queue, partition=receipt.partition, offset=receipt.offset)
        return self._track(job_id, receipt, call.task, call_id=None, keeps_result=True)

    async def previous_step(self, flow: InFlow, job_of: JobOf) -> list[Job[Any]]:
        return await self._previous.jobs_before(flow, lambda record: job_of(EndedJob(record, self.find)))

    async def is_held_up_by(self, job_id: str, *, running_id: str) -> bool:
        awaited, running = JobId.parse(job_id), JobId.parse(running_id)
        is_same_partition = awaited.queue == running.queue and awaited.partition == running.partition
        if is_same_partition and awaited.offset >= running.offset:
            with suppress(RaftqError, MalformedTask):
                return await self._is_held_up_by(awaited, running)
        return False

    async def _is_held_up_by(self, awaited: JobId, running: JobId) -> bool:
        """Judge by what the cluster stores now, so that no cached option refuses a wait that can end."""
        if awaited != running and not is_ordered_by_key(await self._client.get_queue(running.queue)):
            return False
        first = await _message_at(self._client, running)
        later = await _message_at(self._client, awaited)
        if first is None or later is None or first.message.key != later.message.key:
            return False
        if JobId.of(decode(first.message.body), first.message) != running:  # The task is of another cluster.
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(_EARLY_ACK_SECONDS):
                await self._waiting.messages.finished(awaited.queue, later.receipt)
        [first_status] = await self._client.message_status(running.queue, first.receipt)
        [later_status] = await self._client.message_status(awaited.queue, later.receipt)
        return first_status.state == "in_flight" and later_status.state in UNFINISHED

    async def _prepare(self, outgoing: OutgoingCall) -> None:
        queue_name = outgoing.queue_name
        if self._must_check_for_results(outgoing):
            # Refuse a new job whose result does not suit the log. A sender needs no right to the log.
            with suppress(AccessDenied):
                if problem := await self._results.encryption_problem([queue_name]):
                    raise InvalidArgument(problem)
            self._checked_for_results.add(queue_name)
        self._check_in(await self._queues.summary(queue_name), outgoing)

    def _must_check_for_results(self, outgoing: OutgoingCall) -> bool:
        is_checked = outgoing.queue_name in self._checked_for_results
        return not is_checked and not outgoing.is_stored_work and self._tasks.keeps_result(outgoing.call)

    def _check_in(self, queue: QueueSummary, outgoing: OutgoingCall) -> None:
        """Check a call's size against its queue, on any thread. Raises: MessageTooLarge."""
        try:
            check_failure_size(outgoing, queue.config)
        except MessageTooLarge:
            self._queues.forget(outgoing.queue_name)  # An operator may raise the limit.
            raise

    def _track_sent(self, sent: SentCall) -> ClusterJob:
        call, receipt = sent.outgoing.call, sent.receipt
        queue = self._settings.queue_prefix + sent.outgoing.queue_name
        keeps_result = self._tasks.keeps_result(call)
        assert call.id is not None
        job_id = JobId.at(call, call.id, queue=queue, partition=receipt.partition, offset=receipt.offset)
        call_id = None if receipt.duplicate else call.id
        return self._track(job_id, receipt, call.task, call_id=call_id, keeps_result=keeps_result)

    async def find(self, text: str) -> ClusterJob:
        job_id = JobId.parse(text)
        if not job_id.queue.startswith(self._settings.queue_prefix):
            raise not_found(job_id)
        try:
            is_flow_queue = job_id.queue == self._settings.queue(FLOWS_QUEUE)
            if not is_flow_queue and not await self._own_queues.has(job_id.queue):
                raise not_found(job_id)
            return await self._find(job_id)
        except AccessDenied as error:
            # A guessed id can name another application's queue. A reader without tasks cannot tell.
            own = {self._settings.queue(name) for name in self._tasks.named_queues()}
            if own and job_id.queue not in {*own, self._settings.queue(FLOWS_QUEUE)}:
                raise not_found(job_id) from error
            raise

    async def _find(self, job_id: JobId) -> ClusterJob:
        with suppress(QueueNotFound, InvalidQueueName, MalformedTask):
            stored = await _message_at(self._client, job_id)
            if stored is not None:
                call = decode(stored.message.body)
                if JobId.of(call, stored.message) == job_id:
                    keeps_result = self._tasks.keeps_result(call)
                    job = self._track(job_id, stored.receipt, call.task, call_id=call.id, keeps_result=keeps_result)
                    if (first := first_job(stored.message)) is not None:
                        job.copy_of = JobRef.of(call, stored.message), first
                    return job
        outcome = latest_outcome(await self._results.read(job_id.token), str(job_id), None)
        if outcome is None:
            raise not_found(job_id)
        return self._track(job_id, None, outcome.task, call_id=outcome.call_id, keeps_result=outcome.keeps_result)

    def _track(
        self, job_id: JobId, receipt: Receipt | None, task_name: str, *, call_id: str | None, keeps_result: bool
    ) -> ClusterJob:
        kind = ClusterJob
        if is_flow(job_id.queue, task_name):
            kind, call_id = ClusterFlow, job_id.token  # Its records name its token, which a duplicate knows too.
        return kind(
            self._client,
            self._results,
            self._waiting,
            job_id,
            receipt,
            call_id=call_id,
            task_name=task_name,
            is_remote=self._tasks.get(task_name) is None,
            application=self._application,
            keeps_result=keeps_result,
        )


class ClusterBackend(ClusterJobs):
    """A `JobBackend` with a client of its own. Raises: InvalidArgument."""

    def __init__(self, settings: Settings, tasks: TaskRegistry) -> None:
        thread = ClientThread(settings.url, settings.client)
        super().__init__(thread.client, settings, tasks)
        self._thread = thread
        self._check_blocking = deadlock_check(thread.client)
        self.run_async = thread.run_async
        self.close = thread.close

    def send_blocking(self, outgoing: OutgoingCall) -> ClusterJob:
        self._check_blocking()  # This thread may run an embedded node.
        receipt = self._send_directly(outgoing)
        if receipt is None:
            return self._thread.run(self.send(outgoing))
        return self._track_sent(SentCall(outgoing, receipt))

    def _send_directly(self, outgoing: OutgoingCall) -> Receipt | None:
        """Try to send a call that takes one request on this thread. None if nothing is stored."""
        queue_name = outgoing.queue_name
        queue = self._queues.known(queue_name)
        if queue is None or self._queues.is_stale(queue_name):
            return None
        may_be_duplicate = outgoing.unique is not None or outgoing.dedup_id is not None
        if may_be_duplicate or self._must_check_for_results(outgoing):
            return None
        try:
            return self._thread.send_directly(queue.name, partial(self._message, queue, outgoing))
        except RaftqError as error:
            if not deserves_second_try(error):
                raise
        self._queues.forget(queue_name)
        return None

    def _message(self, queue: QueueSummary, outgoing: OutgoingCall) -> OneMessage:
        self._check_in(queue, outgoing)
        return self._queues.message_in(queue, outgoing)

    def check_size(self, outgoing: OutgoingCall) -> None:
        """Refuse a call that is too large. Only one that seems so costs a request, in case the limit was raised."""
        queue_name = outgoing.queue_name
        known = self._queues.known(queue_name)
        with suppress(MessageTooLarge):
            check_call_size(outgoing, known.config if known else new_queue(self._settings, queue_name, QueueUse()))
            return
        try:
            options = self.run(self._queues.current_options(queue_name))
        except InvalidArgument:  # This thread runs the embedded node, so it cannot wait for it.
            options = known.config if known else None
        if options is not None:
            check_call_size(outgoing, options)

    def check_key(self, outgoing: OutgoingCall) -> None:
        known = self._queues.known(outgoing.queue_name)
        if known is not None and outgoing.checks_key:
            self._queues.require_keys(known, outgoing.call.task)

    def options_of(self, queue_name: str) -> Mapping[str, Any] | None:
        try:
            return self.run(self._flows.recent_options(queue_name))
        except InvalidArgument:  # This thread runs the embedded node, so it cannot wait for it.
            return None

    def may_be_encrypted(self, queue_name: str) -> bool:
        """Ask the cluster only if the settings suggest encryption, and no event loop would wait for that."""
        may_block = asyncio._get_running_loop() is None  # noqa: SLF001 - the form that does not raise.
        if may_block and self._settings.may_be_encrypted(queue_name):
            self.options_of(queue_name)  # It caches the queue.
        return self._queues.may_be_encrypted(queue_name)

    async def read_options(self, queue_names: Sequence[str]) -> list[Mapping[str, Any] | None]:
        return await together(map(self._flows.recent_options, queue_names))

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        try:
            self._check_blocking()
        except InvalidArgument:
            work.close()
            raise
        return self._thread.run(work)
