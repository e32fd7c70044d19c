"""Serves the records of schedules.

A record follows its schedule to another queue only for a user who may send to both. Otherwise a tenant could
read another's records, or stop its ticks.
"""

from heapq import nsmallest
from typing import Final

import msgspec

from raftq.base.schedule_records import ScheduleRecord
from raftq.base.wire import operations as ops
from raftq.broker.metadata.commands import PutSchedule
from raftq.broker.server.routing.dispatcher import serves
from raftq.broker.server.routing.server_call import ServerCall
from raftq.errors import InvalidArgument

_PAGE_RECORDS: Final = 100


def _decoded(data: bytes) -> ScheduleRecord:
    try:
        return msgspec.json.decode(data, type=ScheduleRecord)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidArgument(f"the record of a schedule is not valid: {error}") from None


def _declared(fields: ops.FindSchedule) -> ScheduleRecord:
    declared = _decoded(fields["declared"])
    if declared.queue != fields["name"]:
        raise InvalidArgument(f"the schedule is not declared for queue {fields['name']!r}")
    return declared


def _find(call: ServerCall, declared: ScheduleRecord) -> ScheduleRecord | None:
    rows = call.metadata.schedules
    if declared.key in rows:
        return rows[declared.key]
    user = call.request.principal
    moved = [row for row in rows.values() if declared.is_same_schedule(row) and user.may("send", row.queue)]
    return min(moved, key=lambda row: row.key, default=None)


@serves(ops.FIND_SCHEDULE)
async def _find_schedule(call: ServerCall, fields: ops.FindSchedule) -> ops.FoundSchedule:
    found = _find(call, _declared(fields))
    return {"record": None if found is None else msgspec.json.encode(found)}


@serves(ops.PUT_SCHEDULE)
async def _put_schedule(call: ServerCall, fields: ops.PutSchedule) -> ops.StoredSchedule:
    declared, record = _declared(fields), _decoded(fields["record"])
    found = _find(call, declared)
    if record.revision != (found.revision if found else 0):
        return {"is_stored": False}
    if record.key not in (declared.key, found and found.key):
        raise InvalidArgument("the record is not that of the declared schedule")
    namesakes = 0 if found else sum(map(record.is_same_schedule, call.metadata.schedules.values()))
    command = PutSchedule(record, found.key if found else "", namesakes, bool(fields.get("forget")))
    return {"is_stored": await call.change(command, bool)}


@serves(ops.LIST_SCHEDULES)
async def _list_schedules(call: ServerCall, fields: ops.ListSchedules) -> ops.Schedules:
    await call.catch_up()
    rows, user = call.metadata.schedules, call.request.principal
    queues = {row.queue for row in rows.values()}
    shown = {queue for queue in queues if user.may("send", queue) or user.may("receive", queue)}
    keys = (key for key, row in rows.items() if key > fields["after_key"] and row.queue in shown)
    return {"records": [msgspec.json.encode(rows[key]) for key in nsmallest(_PAGE_RECORDS, keys)]}
