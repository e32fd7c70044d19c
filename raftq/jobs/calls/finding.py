"""Finds a job by its id, wherever its message is now, together with its stored outcome.

`raftq job show` and the dashboard use this. The message may be in the job's queue, in a dead-letter queue or
gone. The outcome comes from the queue, and from records in the application's log of results.

Rules:
1. An id is `queue:partition:offset:token`. The message at that position is the job only if it has the same
   token, because positions are reused.
2. While a job's queue exists, reading its record needs the receive permission on that queue and on the log.
"""

from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from raftq import AsyncClient
from raftq.base.endings import FORWARDED
from raftq.base.ids import DEFAULT_SUBSCRIPTION
from raftq.base.jumps import Jumps
from raftq.client.internal.call_results import UNKNOWN
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker, WalkedMessage
from raftq.client.internal.stored_messages import read_stored
from raftq.errors import AccessDenied, InvalidQueueName, JobNotFound, QueueNotFound
from raftq.jobs.calls.format import Call
from raftq.jobs.calls.job_logs import place_of
from raftq.jobs.calls.job_messages import JobId, not_found
from raftq.jobs.calls.job_progress import CopySearch, first_job
from raftq.jobs.calls.job_state import JobState, latest_record, state_of
from raftq.jobs.calls.job_summary import STATES, MessageLocation, SeenJob, in_own_queue
from raftq.jobs.calls.log_names import holds_flows, is_application_log
from raftq.jobs.calls.result_records import MemberErrors, ResultRecord, state_at
from raftq.jobs.calls.scan import FOREIGN_MAX, JobScan, ScanLeg, legs_of

_FINISHED_MAX: Final = 20_000
"""An id without a position is looked for among this many of a queue's newest finished messages."""


class JobDetails(NamedTuple):
    """All that is known of a job. `seen` is None if its queue no longer has the message."""

    id: str
    queue: str
    task: str
    state: str
    call: Call | None  # The task's name and arguments, from the message's body.
    seen: SeenJob | None
    record: ResultRecord | None
    problem: str = ""
    """Why a record that may exist cannot be read."""
    flow_error: str = ""
    """A flow's error, with those of its failed jobs that the user may read."""

    @property
    def cause(self) -> str:
        """Why it is dead or discarded."""
        if self.seen is None or self.state == "succeeded":
            return ""
        is_acked_early = self.seen.state == "succeeded"
        return "acknowledged early" if is_acked_early else self.seen.cause

    @property
    def error(self) -> str:
        """The job's last error. A record has the whole text, which the queue may have truncated."""
        if self.flow_error:
            return self.flow_error
        if self.record is not None and self.record.error:
            return self.record.error
        return self.seen.detail.error if self.seen else ""


class JobFinder:
    """Looks up jobs for one command or page, and caches the list of queues. Its methods raise `RaftqError`."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._scan = JobScan(client)
        self._results = self._scan.results

    async def at(self, place: MessageLocation) -> SeenJob | None:
        """Return the job whose message is now at a position, if any."""
        queue, partition, offset = place
        with suppress(QueueNotFound, InvalidQueueName):
            messages = await MessageWalker.open(self._client, queue)
            stored = await read_stored(self._client, queue, partition=partition, offset=offset)
            # An absent message is hidden from readers, as after `delete_key`.
            if stored is not None and not stored.is_absent and partition < messages.partitions:
                detail = await messages.detail_at(partition, offset)
                held = WalkedMessage(stored.message, detail, stored.receipt.sent_batch)
                return await self._scan.job_in(held)
            if letter := await messages.dead_at(partition, offset):
                return await self._scan.job_in(letter)
        return None

    async def at_id(self, job_id: JobId) -> SeenJob | None:
        """Return the job at the id's own position (rule 1). It may since have gone to a dead-letter queue."""
        job = await self.at(_place_of(job_id))
        return job if job and in_own_queue(job.call, job.held).id == job_id else None

    async def by_id(self, job_id: JobId) -> JobDetails:
        """Find a job in its queue, in the dead-letter queue or in the log of results. Raises: JobNotFound."""
        job = await self.at_id(job_id)
        if job is None or job.detail.reason == FORWARDED:  # To a dead-letter queue.
            job = await self._after_forwarding(job_id, job) or job
        if job is not None:
            return await self.details_of_job(job)
        records, problem = await self._results.read(job_id.queue, job_id.token, job_id.token)
        if details := _remembered(str(job_id), _place_of(job_id), records):
            return await self._with_member_errors(details)
        error = not_found(job_id)
        raise JobNotFound(f"{error}; {problem}") if problem else error

    async def by_call_id(self, call_id: str, queue: str | None) -> JobDetails:
        """Find a job by an id that has no position, such as Django's. Raises: JobNotFound.

        A record in the log of results gives the position. Without a record, the queues are searched.
        """
        records, _ = await self._results.read(queue, call_id, call_id)
        records = [each for each in records if each.place and queue in {None, each.place.queue}]
        place = records[-1].place if records else None
        if place is not None:
            queue = place.queue
            job = await self.at(place)  # This also applies rule 2.
            if job and (job.call_id == call_id or _is_original(job, records[-1])):
                return await self.by_id(job.id)
        names = [queue] if queue else [each.name for each in await self._results.listed_queues()]
        job = await self._search(names, lambda job: call_id in {job.call_id, job.id.token})
        if job is not None:
            return await self.details_of_job(job)
        if place is not None and (details := _remembered(call_id, place, records)):
            return await self._with_member_errors(details)
        raise JobNotFound(
            f"no job with the id {call_id!r} is unfinished, dead or recent, or has a result in the cluster"
        )

    async def details_of_job(self, job: SeenJob) -> JobDetails:
        """Combine a job with the record that explains its state, if there is one."""
        state: JobState[ResultRecord] = JobState(job.state)
        problem = ""
        if job.state in {"succeeded", "dead", "retrying", "unknown"}:  # The others show no record.
            state, problem = await self._results.state_of(job)
        details = JobDetails(
            id=str(job.id),
            queue=job.place.queue,
            task=job.call.task,
            state=state.name,
            call=job.call,
            seen=job,
            record=state.record,
            problem=problem,
        )
        return await self._with_member_errors(details)

    async def _with_member_errors(self, details: JobDetails) -> JobDetails:
        if not holds_flows(details.queue):
            return details
        errors = MemberErrors.of_flows(self._client, details.queue)
        return details._replace(flow_error=await errors.added_to(details.error))

    async def _after_forwarding(self, job_id: JobId, first: SeenJob | None) -> SeenJob | None:
        """Find the job in the dead-letter queue, or else the copy that a retry from there has sent."""
        legs = await self._scan.forwarded_legs(job_id.queue)  # A leg is a scan of one partition.
        if not legs:
            return None
        if dead_letter := await self._first(legs, lambda job: job.id == job_id):
            return dead_letter
        copies = CopySearch(self._client, job_id, first and first_job(first.held.message))
        found = await copies.latest(searches_backlog=True)
        if found is not None and (copy := await self.at(place_of(found.message))) is not None:
            is_forwarded = copy.detail.reason == FORWARDED
            return (await self._first(legs, lambda job: job.id == copy.id) if is_forwarded else None) or copy
        # The copy may be in the dead-letter queue too, and no longer in the log of its own queue.
        call_id = job_id.token if first is None else first.call.id
        return await self._first(legs, lambda job: job.call.id == call_id) if call_id else None

    async def _search(self, names: list[str], matches: Callable[[SeenJob], bool]) -> SeenJob | None:
        """Look at failing jobs, then at backlogs, and then at the newest finished jobs."""
        is_named = len(names) == 1
        queues = await self._readable(names, is_named=is_named)
        legs = [leg for messages in queues for leg in legs_of(messages, STATES)]
        if is_named:
            legs = await self._scan.forwarded_legs(names[0]) + legs
        legs.sort(key=lambda leg: leg.tried is None)  # Backlogs come last.
        job = await self._first(legs, matches, skips_foreign=not is_named)
        for messages in queues:
            job = job or await self._among_newest(messages, matches)
        if job is None:
            return None
        # A scan gives no attempts, so the job is read again.
        message = job.held.message  # Where it is now, unlike `job.place`.
        return await self.at(MessageLocation(message.queue, message.partition, message.offset))

    async def _readable(self, names: list[str], *, is_named: bool) -> list[MessageWalker]:
        """Open the queues that may have jobs and that the user may receive from.

        Dead-letter queues come last, because they keep a finished copy of each job that was retried.
        """
        queues = []
        stats = await self._client.queue_stats(names[0] if is_named else None)
        for each in sorted(stats, key=lambda each: bool(each.dead_letter_sources)):
            is_used = DEFAULT_SUBSCRIPTION in each.subscriptions and each.published
            may_have_jobs = is_used or each.unavailable_partitions
            if not may_have_jobs or is_application_log(each.name):
                continue
            try:
                messages = await MessageWalker.open(self._client, each.name)
                await messages.detail_at(0, 0)  # This checks the right to receive.
            except AccessDenied, QueueNotFound:
                if is_named:
                    raise
            else:
                queues.append(messages)
        return queues

    async def _first(
        self, legs: Iterable[ScanLeg], matches: Callable[[SeenJob], bool], *, skips_foreign: bool = False
    ) -> SeenJob | None:
        """Return the first match in these partition scans. `skips_foreign` gives up on one that finds no jobs."""
        for leg in legs:
            examined, has_jobs = 0, False
            async with aclosing(self._scan.walk(leg)) as steps:
                async for found in steps:
                    if job := next(filter(matches, found.jobs), None):
                        return job
                    examined += found.examined + found.unreadable
                    has_jobs |= bool(found.jobs)
                    if skips_foreign and not has_jobs and examined > FOREIGN_MAX:
                        break
        return None

    async def _among_newest(self, messages: MessageWalker, matches: Callable[[SeenJob], bool]) -> SeenJob | None:
        """Return the newest matching message in any state. Dropped duplicates count only if there is no other."""
        copies = []
        rows = (await self._client.describe_queue(messages.name)).partitions[: messages.partitions]
        for row in rows:
            offsets = Jumps.of(row.jumps).newest(range(row.next_offset), _FINISHED_MAX // len(rows))
            newest = MessageStateRange(offsets.start, row.next_offset, "unknown")
            async for step in messages.read(row.partition, [newest]):
                jobs = [await self._scan.job_in(held) for held in step.found]
                copies += [job for job in jobs if job and matches(job)]
        copies.sort(key=lambda job: job.held.message.timestamp, reverse=True)
        for job in copies:
            detail = await messages.detail_at(job.place.partition, job.place.offset)
            if state_of(detail) != "discarded":
                return job
        return next(iter(copies), None)


def _place_of(job_id: JobId) -> MessageLocation:
    return MessageLocation(job_id.queue, job_id.partition, job_id.offset)


def _is_original(job: SeenJob, duplicate: ResultRecord) -> bool:
    """Return whether deduplication dropped the call in `duplicate` as a repeat of `job`.

    Django gives a call that was dropped as a duplicate an id of its own.
    """
    if duplicate.original is None or duplicate.position is None:
        return False
    is_same_queue = duplicate.position.queue_id == job.held.message.source.target.queue_id
    return is_same_queue and duplicate.original == job.call.shared_id(job.place.offset)


def _remembered(job_id: str, place: MessageLocation, records: list[ResultRecord]) -> JobDetails | None:
    """Describe a job of which only records are left."""
    last = latest_record(each for each in records if each.place == place)
    if last is None:
        return None
    state = state_at(place, UNKNOWN, records, last.call_id)
    record = state.record
    if record is None or (state.name == "unknown" and not record.trace):
        return None
    call = None
    if record.args is not None:
        call = Call(task=record.task, args=record.args, kwargs=record.kwargs)
    return JobDetails(job_id, place.queue, record.task, state.name, call, None, record)
