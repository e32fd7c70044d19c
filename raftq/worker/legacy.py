"""Reads the notes in which workers of 0.9.0 and earlier have described their schedules, once a minute."""

from contextlib import suppress
from typing import Annotated, Any, Final

import msgspec

from raftq.base.limits import KIB, SECOND
from raftq.base.schedule_records import ScheduleRecord, key_of
from raftq.client.internal.control_requests import BaseClient
from raftq.client.internal.message_walk import MessageStateRange, MessageWalker

NOTES_LOG: Final = "raftq-schedules"
"""It follows the prefix of an application."""

_NOTES_MAX: Final = 2_000
_NOTE_BYTES_MAX: Final = 512 * KIB
_SCHEDULES_MAX: Final = 10_000


class _NotedSchedule(msgspec.Struct):
    name: str
    queue: str
    task: str
    cron: str | None = None
    every: Annotated[float, msgspec.Meta(ge=0, le=1e12)] | None = None
    timezone: str | Annotated[int, msgspec.Meta(gt=-86_400, lt=86_400)] | None = None


class _Note(msgspec.Struct):
    schedules: list[_NotedSchedule]


async def noted_schedules(client: BaseClient[Any], application: str) -> dict[str, ScheduleRecord]:
    """Return each schedule by name, with the time of its newest note as `since`. Raises: RaftqError."""
    found: dict[str, ScheduleRecord] = {}
    messages = await MessageWalker.open(client, application + NOTES_LOG)
    offsets = await messages.retained(0, newest=_NOTES_MAX)
    async for step in messages.read(0, [MessageStateRange(offsets.start, offsets.stop, "unknown")] if offsets else []):
        for message in (each.message for each in step.found):
            if len(message.body) > _NOTE_BYTES_MAX or len(found) > _SCHEDULES_MAX:
                continue
            with suppress(ValueError, RecursionError):  # Another program has written it.
                for each in msgspec.json.decode(message.body, type=_Note).schedules:
                    times = each.cron, round((each.every or 0) * SECOND), each.timezone
                    since = message.source.log_time_us(message.offset)
                    key = key_of(each.queue, each.name)
                    found[each.name] = ScheduleRecord(key, application, each.task, *times, since)
    return found
