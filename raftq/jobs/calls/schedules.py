"""Finds an application's schedules, with their last and next runs, for the dashboard and the commands.

A tick is one firing of a schedule, which sends one job. The tools lack the application's code, so they read
the notes that workers write (`notes`). Those name the schedules, and give the ids of their last ticks, however
many other jobs have followed. A queue's newest messages add the ticks that no note has yet, and those of
workers that write no notes.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta, timezone
from itertools import islice
from typing import Final, NamedTuple, Self

from raftq import AsyncClient, MessageStatus, QueueStats, QueueSummary
from raftq.base.endings import REPEATED
from raftq.base.limits import MAX_SHOWN_NAME, MIB, SECOND
from raftq.base.reserved_names import SCHEDULE_HEADER
from raftq.base.task_groups import at_most
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.client.internal.messages import detach
from raftq.client.internal.state import outside_of
from raftq.errors import InvalidArgument, RaftqError
from raftq.jobs.calls.finding import JobFinder
from raftq.jobs.calls.format import is_tick
from raftq.jobs.calls.ids import JobId
from raftq.jobs.calls.job_queues import lacks_worker
from raftq.jobs.calls.log_names import SCHEDULES_LOG
from raftq.jobs.calls.notes import HEARTBEAT_SECONDS, ScheduleNote, StoredNote, last_noted_ticks, read_worker_notes
from raftq.jobs.calls.ownership import by_name, owner_of
from raftq.jobs.calls.reading import call_in
from raftq.jobs.calls.records import ResultLogs, state_at
from raftq.jobs.calls.scan import JobScan
from raftq.jobs.calls.seen import MessageLocation, SeenJob, in_own_queue, origin_of
from raftq.worker.timing import Timing

ACTIVE: Final = "active"
NO_WORKER: Final = "no worker"
REMOVED: Final = "removed"
UNKNOWN: Final = "unknown"

_SILENT_SECONDS: Final = 3 * HEARTBEAT_SECONDS
"""A worker without a note for this long is taken to be gone."""
_NEWEST_MESSAGES: Final = 1_000
_TICKS_BYTES_MAX: Final = 8 * MIB
_REQUESTS_MAX: Final = 8


class LastTick(NamedTuple):
    """The last firing of a schedule. `state`, `cause` and `error` are those of its job."""

    due_at: float
    job_id: str
    state: str
    cause: str = ""
    error: str = ""


@dataclass(slots=True)
class SeenSchedule:
    """A schedule as a tool sees it. In the state `UNKNOWN`, its worker may be one that writes no notes."""

    note: ScheduleNote
    state: str
    noted_at: float = 0.0
    seen_at: float = 0.0
    last_tick: LastTick | None = None

    @property
    def timing_text(self) -> str:
        timing = self._timing()
        return "" if timing is None else str(timing)

    @property
    def next_tick(self) -> float | None:
        """The next firing in seconds since 1970; None if the schedule is removed, or if its times are unknown."""
        timing = self._timing()
        if timing is None or self.state == REMOVED:
            return None
        with suppress(StopIteration):  # A cron expression can match no further date.
            return timing.tick_after(int(self.seen_at * SECOND)) / SECOND
        return None

    def _timing(self) -> Timing | None:
        zone = self.note.timezone
        # This machine may lack the zone.
        with suppress(InvalidArgument, ValueError, OverflowError):
            given = timezone(timedelta(seconds=zone)) if isinstance(zone, int) else zone
            return Timing(self.note.cron, self.note.every, given)
        return None


def noted_schedules(notes: Sequence[StoredNote], now: float, limit: int | None = None) -> list[SeenSchedule]:
    """Return each schedule as the newest running worker has it, or else the newest of all."""

    def is_running(stored: StoredNote) -> bool:
        return not stored.note.has_stopped and now - stored.written_at < _SILENT_SECONDS

    ordered = sorted(notes, key=lambda each: (is_running(each), each.started_at))
    summaries = [_WorkerSummary.of(stored) for stored in ordered]
    newest = {
        (schedule.queue, schedule.name): (schedule, stored, summary)
        for stored, summary in zip(ordered, summaries, strict=True)
        for schedule in stored.note.schedules
    }
    found = []
    for schedule, stored, own in islice(newest.values(), limit):
        # A note after the other's start shows that both run, as in a rolling deploy.
        after = stored.written_at if is_running(stored) else stored.started_at
        state = ACTIVE if is_running(stored) else NO_WORKER
        if any(each.started_at > after and each.drops(own, schedule) for each in summaries):
            state = REMOVED
        found.append(SeenSchedule(schedule, state, noted_at=stored.written_at, seen_at=now))
    return found


class _WorkerSummary(NamedTuple):
    """A worker's note in a form that answers at once, because every schedule is compared with every note."""

    started_at: float
    queues: set[str]
    names: set[str]
    queues_and_names: set[tuple[str, str]]

    @classmethod
    def of(cls, stored: StoredNote) -> Self:
        pairs = {(each.queue, each.name) for each in stored.note.schedules}
        return cls(stored.started_at, set(stored.note.queues), {name for _, name in pairs}, pairs)

    def drops(self, older: "_WorkerSummary", schedule: ScheduleNote) -> bool:
        """Whether it seems to be of the same application, but lacks the schedule or has moved it."""
        if schedule.name in self.names:
            return (schedule.queue, schedule.name) not in self.queues_and_names
        return not self.queues.isdisjoint(older.queues)


class ScheduleSearch:
    """Collects the schedules of some queues that the user may receive from.

    What it has found stays valid if a method is cancelled.
    """

    def __init__(self, client: AsyncClient, *, limit: int | None = None) -> None:
        """`limit` is the most schedules that are read from one application's notes."""
        self.problems: list[str] = []
        self._limit = limit
        self._client = client
        self._finder = JobFinder(client)
        self._results = ResultLogs(client, accepts_stale=True)
        self._found: dict[tuple[str, str], SeenSchedule] = {}

    @property
    def schedules(self) -> list[SeenSchedule]:
        return [self._found[key] for key in sorted(self._found)]

    async def read_notes(self, queues: Mapping[str, QueueStats], all_queues: Iterable[QueueSummary]) -> None:
        """Add the schedules that workers have noted. A log's notes count only for its application's queues."""
        listed = by_name(all_queues)
        by_log: dict[str, dict[str, QueueStats]] = {}
        for name, stats in queues.items():
            by_log.setdefault(owner_of(name, listed) + SCHEDULES_LOG, {})[name] = stats
        for log in sorted(by_log.keys() & listed.keys()):
            try:
                self._add(await read_worker_notes(self._client, log), by_log[log])
            except RaftqError as error:
                self.problems.append(f"the log of schedules cannot be read: {error}")
        await at_most(_REQUESTS_MAX, map(self._read_outcome, self.schedules))

    def _add(self, notes: list[StoredNote], queues: Mapping[str, QueueStats]) -> None:
        ticks = last_noted_ticks(notes)
        clock = outside_of(self._client).clock
        schedules = noted_schedules(notes, clock.wall() / SECOND, self._limit)
        if len(schedules) == self._limit:
            self.problems.append(f"only {self._limit:,} schedules of an application are shown")
        for schedule in schedules:
            queue, _ = key = schedule.note.queue, schedule.note.name
            if queue in queues:
                self._found[key] = schedule
                # The queue's present worker may send ticks without notes, as after a rollback.
                if schedule.state == NO_WORKER and not lacks_worker(queues[queue]):
                    schedule.state = UNKNOWN
                if (tick := ticks.get(key)) and tick.job_id.startswith(f"{queue}:"):
                    state = "succeeded" if tick.has_succeeded else "unknown"
                    schedule.last_tick = LastTick(tick.due_at, tick.job_id, state)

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
            if tick and tick.state == "succeeded" and await self._results.may_read(schedule.note.queue):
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
                    self._add_tick(name, seen)
                    await self._check_success(self._found[seen.place.queue, name])
        except RaftqError as error:
            self.problems.append(f"the newest ticks of {queue!r} cannot be read: {error}")

    def _add_tick(self, name: str, job: SeenJob) -> None:
        tick = _last_tick(job)
        key = job.place.queue, name
        known = self._found.get(key)
        # A tick long after the last note is from a worker that writes none, as after a rollback.
        if known is None or tick.due_at > known.noted_at + _SILENT_SECONDS:
            note = ScheduleNote(name=name, queue=job.place.queue, task=job.call.task)
            self._found[key] = SeenSchedule(note, UNKNOWN, last_tick=tick)
        elif known.last_tick is None or known.last_tick.due_at < tick.due_at:
            known.last_tick = tick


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
