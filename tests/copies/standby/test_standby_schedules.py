"""A standby has the records of its queues' schedules, so that they are not new after a promotion."""

from msgspec.structs import replace
from support.standby_world import Sites, sync

from raftq.base.schedule_records import ScheduleRecord
from raftq.client.internal.control_requests import (
    ControlRequests,
    find_schedule_record,
    list_schedule_records,
    put_schedule_record,
)


def test_a_standby_follows_the_records_of_its_queues():
    async def scenario(east, west):
        requests = ControlRequests(east)
        mirrored, other = ScheduleRecord("q bill", since=1), ScheduleRecord("other sweep")
        for record in mirrored, other:
            await east.create_queue(record.queue)
            await put_schedule_record(requests, record, record)
        for since in 2, 3:
            await put_schedule_record(
                requests, mirrored, replace(await find_schedule_record(requests, mirrored), since=since)
            )
            await sync(east, west, "q")
            assert [(each.key, each.since) for each in await list_schedule_records(west)] == [("q bill", since)]

    with Sites() as sites:
        sites.run(scenario)
