"""Declares the RPCs for the records of schedules, which are JSON arrays of `raftq.base.schedules.ScheduleRecord`."""

from typing import Annotated, NotRequired, TypedDict

from raftq.base import levels
from raftq.base.schedules import RECORD_BYTES_MAX
from raftq.base.wire.operations.declaration import Field, Operation
from raftq.base.wire.operations.queues import QueueRequest

_Record = Annotated[bytes, Field(low=1, high=RECORD_BYTES_MAX)]


class FindSchedule(QueueRequest):
    declared: _Record


class PutSchedule(FindSchedule):
    record: _Record
    forget: NotRequired[bool | None]


FoundSchedule = TypedDict("FoundSchedule", {"record": bytes | None})
FIND_SCHEDULE = Operation(
    "find_schedule", FindSchedule, FoundSchedule, "send", "metadata leader", needs=levels.SCHEDULES, linearizable=True
)
"""The record of the schedule that is `declared` for the queue `name`. If that queue has none, it is the record of the
same schedule in another queue that the caller may send to."""

StoredSchedule = TypedDict("StoredSchedule", {"is_stored": bool})
PUT_SCHEDULE = Operation(
    "put_schedule", PutSchedule, StoredSchedule, "send", "metadata leader", needs=levels.SCHEDULES, linearizable=True
)
"""Replaces what `find_schedule` finds with `record`, or deletes it with `forget`, if both have the same revision.
A new record has the revision 0."""

ListSchedules = TypedDict("ListSchedules", {"after_key": Annotated[str, Field(high=RECORD_BYTES_MAX)]})
Schedules = TypedDict("Schedules", {"records": list[bytes]})
LIST_SCHEDULES = Operation("list_schedules", ListSchedules, Schedules, "authenticated", needs=levels.SCHEDULES)
"""The next records by key, of the queues that the caller may send to or receive from. The last page is empty."""
