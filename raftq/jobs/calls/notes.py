"""Defines and reads the notes that workers write for the tools: their schedules, and where jobs have failed.

Each kind has a small log with the application's prefix. Nothing that runs a job depends on a note.
The logs have no index of keys, so readers scan the newest messages.
"""

import sys
from collections.abc import AsyncGenerator, Iterable
from contextlib import suppress
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from raftq.base.limits import MIB, SECOND
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker
from raftq.client.internal.messages import BaseMessage
from raftq.client.internal.requests import BaseClient
from raftq.errors import AccessDenied
from raftq.jobs.calls.decoding import decode_record
from raftq.jobs.calls.job_logs import call_digest

HEARTBEAT_SECONDS: Final = 60.0
"""A worker repeats the note of its schedules this often."""

_SCHEDULE_NOTES_MAX: Final = 2_000
_SCHEDULE_NOTES_BYTES_MAX: Final = 4 * MIB
"""Twice what workers let their log retain. Beyond it, the oldest notes are left out."""
_NOTE_VALUES_MAX: Final = 200_000
_FAILURE_MESSAGES_MAX: Final = 50_000

_Seconds = Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
"""Any finite number."""


class TickNote(msgspec.Struct, frozen=True, kw_only=True):
    """One firing of a schedule, called a tick. `has_succeeded` outlasts the queue's own record of the job."""

    due_at: _Seconds
    job_id: str
    has_succeeded: bool = False


class ScheduleNote(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One schedule. `timezone` is a name, or a fixed offset in seconds."""

    name: str
    queue: str
    task: str
    cron: str | None = None
    every: _Seconds | None = None
    timezone: str | int | None = None
    last_tick: TickNote | None = None


class WorkerNote(msgspec.Struct, kw_only=True):
    """All the schedules of one worker. It consumes `queues`, or sends ticks to them."""

    worker: str
    uptime_seconds: _Seconds
    queues: list[str]
    schedules: list[ScheduleNote]
    has_stopped: bool = False


class StoredNote(NamedTuple):
    """A worker's note with its time by the cluster's clock, in seconds since 1970."""

    note: WorkerNote
    written_at: float

    @property
    def started_at(self) -> float:
        return self.written_at - self.note.uptime_seconds


class FailureNote(msgspec.Struct, array_like=True):
    """The place in the code where one attempt has failed. A message has a list of these."""

    job_digest: str
    """A hash of the job's id. The id itself would give the log's readers access to the job."""
    error_type: str
    location: str


def error_type(error: str) -> str:
    """Return the start of an error's text, which has none of a job's data."""
    return error.partition(":")[0][:80]


async def read_worker_notes(client: BaseClient[Any], log: str) -> list[StoredNote]:
    """Return the newest note of each recent worker. Raises: RaftqError."""
    newest: dict[str, StoredNote] = {}
    sizes: dict[str, int] = {}  # In the order of writing.
    total_bytes = 0
    async for message in _newest_messages(client, log, _SCHEDULE_NOTES_MAX):
        with suppress(ValueError):  # Another program has written it.
            note = decode_record(message.body, WorkerNote, max_values=_NOTE_VALUES_MAX)
            written_at = message.source.log_time_us(message.offset) / SECOND
            newest[note.worker] = StoredNote(note, written_at)
            total_bytes += len(message.body) - sizes.pop(note.worker, 0)
            sizes[note.worker] = len(message.body)
        while total_bytes > _SCHEDULE_NOTES_BYTES_MAX:
            oldest = next(iter(sizes))
            total_bytes -= sizes.pop(oldest)
            del newest[oldest]
    return list(newest.values())


def last_noted_ticks(notes: Iterable[StoredNote]) -> dict[tuple[str, str], TickNote]:
    """Return the last tick that any worker knows of, by the queue and the name of its schedule."""
    ticks = [
        ((schedule.queue, schedule.name), schedule.last_tick)
        for stored in notes
        for schedule in stored.note.schedules
        if schedule.last_tick is not None
    ]
    ticks.sort(key=lambda pair: (pair[1].due_at, pair[1].has_succeeded))
    return dict(ticks)


async def read_failure(client: BaseClient[Any], log: str, job_id: str, *, since: float) -> FailureNote | None:
    """Return the job's last note, if it was written after `since`. Raises: RaftqError."""
    found = None
    wanted = call_digest(job_id)
    async for message in _newest_messages(client, log, _FAILURE_MESSAGES_MAX, since=since):
        if wanted.encode() in message.body:
            with suppress(ValueError):
                notes = decode_record(message.body, list[FailureNote], max_values=_NOTE_VALUES_MAX)
                found = next((each for each in reversed(notes) if each.job_digest == wanted), found)
    return found


async def _newest_messages(
    client: BaseClient[Any], log: str, count: int, *, since: float = 0.0
) -> AsyncGenerator[BaseMessage]:
    messages = await MessageWalker.open(client, log)
    offsets = await messages.retained(0, since=since, newest=count)
    readable = unreadable = 0
    if offsets:
        async for step in messages.read(0, [MessageStateRange(offsets.start, offsets.stop, "unknown")]):
            readable += len(step.found)
            unreadable += step.unreadable
            for held in step.found:
                yield held.message
    if unreadable and not readable:
        raise AccessDenied(f"{log!r} cannot be decrypted; give its key with encryption_keys")
