"""Reads and writes the cluster's records of schedules. All functions raise `RaftqError`."""

from functools import partial
from typing import Any, Final

import msgspec

from raftq.base import levels
from raftq.base.schedules import ScheduleRecord
from raftq.base.wire import operations as ops
from raftq.client.internal.requests import BaseClient, ControlRequests

__all__ = ["find_record", "list_records", "put_record"]

_encode: Final = msgspec.json.encode
_decode: Final = partial(msgspec.json.decode, type=ScheduleRecord)


async def list_records(client: BaseClient[Any]) -> list[ScheduleRecord]:
    """Return the records of the queues that the user may send to or receive from."""
    requests = ControlRequests(client)
    records: list[ScheduleRecord] = []
    has_more = await requests.applies(levels.SCHEDULES)
    while has_more:
        page = await requests.call(ops.LIST_SCHEDULES(after_key=records[-1].key if records else ""))
        records += map(_decode, page["records"])
        has_more = bool(page["records"])
    return records


async def find_record(requests: ControlRequests, declared: ScheduleRecord) -> ScheduleRecord | None:
    reply = await requests.call(ops.FIND_SCHEDULE(name=declared.queue, declared=_encode(declared)))
    return None if reply["record"] is None else _decode(reply["record"])


async def put_record(
    requests: ControlRequests, declared: ScheduleRecord, record: ScheduleRecord, *, forget: bool = False
) -> bool:
    """Store the record, and return False if it has changed since it was read."""
    request = ops.PUT_SCHEDULE(name=declared.queue, declared=_encode(declared), record=_encode(record), forget=forget)
    return (await requests.call(request))["is_stored"]
