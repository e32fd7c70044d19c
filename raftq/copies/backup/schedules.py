"""Copies the records of schedules into a restored cluster or a standby.

Without them every schedule would be new there, and the tick that the disaster has cost would never run.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from raftq.base import levels
from raftq.base.schedules import ScheduleRecord
from raftq.client.client import AsyncClient
from raftq.client.internal.requests import ControlRequests
from raftq.client.internal.schedules import find_record, put_record


async def copy_schedules(client: AsyncClient, rows: Sequence[list[Any]], names: Mapping[str, str]) -> None:
    """Store a catalog's rows for the queues that keep their names, but take no record back. Raises: RaftqError."""
    records = msgspec.convert(rows, list[ScheduleRecord])
    wanted = [each for each in records if names.get(each.queue) == each.queue]
    requests = ControlRequests(client)
    if not wanted or not await requests.applies(levels.SCHEDULES):
        return
    for record in wanted:
        found = await find_record(requests, record)
        if found is None or found.done_until <= record.done_until:
            await put_record(requests, record, replace(record, revision=found.revision if found else 0))
