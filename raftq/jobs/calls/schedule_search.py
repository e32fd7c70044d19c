"""Finds the schedules of some queues, with their last and next runs, for the dashboard and the commands.

A tick is one firing of a schedule, which sends one job. The tools lack the application's code, so they read the
cluster's records of schedules. A queue's newest messages add the ticks that were sent without a record, and
the notes of earlier releases their schedules.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftq import AsyncClient, MessageStatus, QueueStats, QueueSummary
from raftq.base.endings import REPEATED
from raftq.base.limits import MAX_SHOWN_NAME, MIB, SECOND
from raftq.base.reserved_names import SCHEDULE_HEADER
from raftq.base.schedule_records import ScheduleRecord, key_of
from raftq.base.task_groups import at_most
from raftq.client.internal.client_state import outside_of
from raftq.client.internal.control_requests import list_schedule_records
from raftq.client.internal.message_copies import detach
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.errors import AccessDenied, QueueNotFound, RaftqError
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.format import id_from_position, is_tick
from raftq.jobs.calls.job_messages import JobId, call_in
from raftq.jobs.calls.job_queues import lacks_worker, owner_by_name, owner_of
from raftq.jobs.calls.job_summary import MessageLocation, SeenJob, in_own_queue, origin_of
from raftq.jobs.calls.result_records import ResultLogs, state_at
from raftq.jobs.calls.scan import JobScan
from raftq.worker import legacy
from raftq.worker.schedule_records import is_overdue
from raftq.worker.timing import Timing

ACTIVE: Final = "active"
NO_WORKER: Final = "no worker"
REMOVED: Final = "removed"
UNKNOWN: Final = "unknown"

_LATE_US: Final = 60 * SECOND
"""A tick that is this late shows that no worker sends the schedule."""
_NEWEST_MESSAGES: Final = 1_000
_TICKS_BYTES_MAX: Final = 8 * MIB
_REQUESTS_MAX: Final = 8


class LastTick(NamedTuple):
    """The last firing of a schedule. `state`, `cause` and `error` are those of its job, if it has one."""

    due_at: float
    job_id: str
    state: str
    cause: str = ""
    error: str = ""


@dataclass(slots=True)
class SeenSchedule:
    """A schedule as a tool sees it. In the state `UNKNOWN`, the cluster has no record of it."""

    record: ScheduleRecord
    state: str
    seen_at: int = 0
    last_tick: LastTick | None = None

    @property
    def timing_text(self) -> str:
        return str(Timing.of(self.record) or "")

    @property
    def next_tick(self) -> float | None:
        """The next firing in seconds since 1970; None if the schedule is removed, or if its times are unknown."""
        timing = Timing.of(self.record)
        if timing is None or self.state == REMOVED:
            return None
        with suppress(StopIteration):  # A cron expression can match no further date.
            return timing.tick_after(self.seen_at) / SECOND
        return None

    @property
    def skipped(self) -> dict[str, float] | None:
        """The `first` and the `last` tick of the latest gap, in seconds since 1970."""
        gap = self.record.skipped
        return None if gap is None else {"first": gap[0] / SECOND, "last": gap[1] / SECOND}


def state_of(record: ScheduleRecord, now: int, *, has_worker: bool) -> str:
    """`has_worker` says that its application may have one. In a deploy, an old worker still sends what is removed."""
    is_sent = has_worker and not is_overdue(record, now - _LATE_US)
    if record.removed_at and (record.done_until <= record.removed_at or not is_sent):
        return REMOVED
    return ACTIVE if is_sent else NO_WORKER


def _recorded_tick(record: ScheduleRecord, owners: Mapping[str, str]) -> LastTick | None:
    """`owners` has each queue's application. A record must not lead to the jobs of another."""
    tick = record.tick
    if tick is None or not tick.is_sent:
        return None
    due_at = tick.due_at / SECOND
    if not record.task or tick.position is None or owners.get(tick.queue) != owners[record.queue]:
        return LastTick(due_at, "", "sent")
    place = tick.queue, *tick.position
    job_id = JobId(*place, id_from_position(place, due_at))
    return LastTick(due_at, str(job_id), "succeeded" if tick.has_succeeded else "unknown")


class ScheduleSearch:
    """Collects the schedules of some queues that the user may receive from.

    What it has found stays valid if a method is cancelled.
    """

    def __init__(self, client: AsyncClient, *, limit: int | None = None) -> None:
        """`limit` is the most schedules that are taken from the cluster's records."""
        self.problems: list[str] = []
        self._limit = limit
        self._client = client
        self._finder = JobFinder(client)
        self._results = ResultLogs(client, accepts_stale=True)
        self._found: dict[str, SeenSchedule] = {}

    @property
    def schedules(self) -> list[SeenSchedule]:
        return [self._found[key] for key in sorted(self._found)]

    async def read_records(self, queues: Mapping[str, QueueStats], all_queues: Iterable[QueueSummary]) -> None:
        """Add the schedules that the cluster remembers. Raises: RaftqError."""
        listed = owner_by_name(all_queues)
        owners = {name: owner_of(name, listed) for name in queues}
        records = [each for each in await list_schedule_records(self._client) if each.queue in queues]
        known = {(each.application, each.name) for each in records}
        for owner in sorted({each for each in owners.values() if each + legacy.NOTES_LOG in listed}):
            with suppress(AccessDenied, QueueNotFound):
                noted = (await legacy.noted_schedules(self._client, owner)).values()
                records += [
                    each for each in noted if owners.get(each.queue) == owner and (owner, each.name) not in known
                ]
        if self._limit is not None and len(records) > self._limit:
            self.problems.append(f"only {self._limit:,} schedules are shown")
        # Each worker of an application sends all of its schedules. That of a plain one may consume any queue.
        served = {None, *(owners[name] for name, stats in queues.items() if not lacks_worker(stats))}
        now = outside_of(self._client).clock.wall()
        for record in records[: self._limit]:
            state = state_of(record, now, has_worker=record.application in served) if record.revision else UNKNOWN
            self._found[record.key] = SeenSchedule(record, state, now, _recorded_tick(record, owners))
        await at_most(_REQUESTS_MAX, map(self._read_outcome, self.schedules))

    async def _read_outcome(self, schedule: SeenSchedule) -> None:
        tick = schedule.last_tick
        if tick is not None and tick.state == "unknown":
            with suppress(RaftqError):
                if job := await self._finder.at_id(JobId.parse(tick.job_id)):
                    schedule.last_tick = _last_tick(job)
        await self._check_success(schedule)

    async def _check_success(self, schedule: SeenSchedule) -> None:
        """Correct a last tick that was acknowledged, if its record shows no success."""
        tick = schedule.last_tick
        with suppress(RaftqError):
            if tick and tick.state == "succeeded" and await self._results.may_read(schedule.record.queue):
                queue, partition, offset, token = JobId.parse(tick.job_id)
                records, _ = await self._results.read(queue, token, token)
                place = MessageLocation(queue, partition, offset)
                state = state_at(place, MessageStatus("acked"), records, None)
                error = state.record.error if state.record and state.name == "dead" else ""
                schedule.last_tick = tick._replace(state=state.name, error=error)

    async def read_newest_ticks(self, queues: Iterable[str]) -> None:
        """Add what the newest messages of these queues tell."""
        await at_most(_REQUESTS_MAX, map(self._read_newest, queues))

    async def _read_newest(self, queue: str) -> None:
        try:
            messages = await MessageWalker.open(self._client, queue)
            for name, job in (await _newest_ticks(messages)).items():
                detail = await messages.detail_at(job.place.partition, job.place.offset)
                seen = await JobScan(self._client).job_in(job.held._replace(detail=detail))
                if seen is not None and detail.reason != REPEATED:  # Not dropped as a duplicate.
                    await self._add_tick(name, seen)
        except RaftqError as error:
            self.problems.append(f"the newest ticks of {queue!r} cannot be read: {error}")

    async def _add_tick(self, name: str, job: SeenJob) -> None:
        tick, key = _last_tick(job), key_of(job.place.queue, name)
        records = (each.record for each in self._found.values() if each.state != UNKNOWN)
        if key not in self._found and any((each.name, each.task) == (name, job.call.task) for each in records):
            return  # It has moved to another queue.
        known = self._found.setdefault(key, SeenSchedule(ScheduleRecord(key, task=job.call.task), UNKNOWN))
        if known.last_tick is None or known.last_tick.due_at < tick.due_at:
            known.last_tick = tick
            await self._check_success(known)


async def _newest_ticks(messages: MessageWalker) -> dict[str, SeenJob]:
    """Return each schedule's newest tick. Every worker sends a copy, and deduplication keeps the first."""
    newest: dict[str, SeenJob] = {}
    kept_bytes = 0
    count = max(_NEWEST_MESSAGES // messages.partitions, 1)
    for partition in range(messages.partitions):
        offsets = await messages.retained(partition, newest=count)
        rows = [MessageStateRange(offsets.start, offsets.stop, "unknown")] if offsets else []
        async for step in messages.read(partition, rows):
            for held in step.found:
                message = held.message
                if is_tick(message) and not origin_of(message) and (call := call_in(message.body)):
                    name = str(message.headers[SCHEDULE_HEADER])[:MAX_SHOWN_NAME]
                    if name not in newest or newest[name].held.message.timestamp < message.timestamp:
                        detach(message)
                        newest[name] = in_own_queue(call, held)
                        kept_bytes += newest[name].kept_bytes
            if kept_bytes > _TICKS_BYTES_MAX:  # Real ticks are small.
                return newest
    return newest


def _last_tick(job: SeenJob) -> LastTick:
    return LastTick(job.held.message.timestamp, str(job.id), job.state, job.cause, job.detail.error)
