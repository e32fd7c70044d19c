"""Deleting a log that has parts in several clusters."""

import pytest
from federation_world import numbered, simulated

import raftq


@simulated
async def test_no_part_is_deleted_while_a_cursor_of_one_is_behind(world, operator):
    await operator.create_queue("q", clusters=["a", "b"], retain="log")
    await operator.add_shard("a")  # Each part gets a marker cursor.
    await operator.send_many("q", numbered(20), keys=numbered(20))
    await operator.purge_queue("q")
    async with world.direct("a") as a, world.direct("b") as b:
        reader = b.reader("q", cursor="report", follow=False)
        await anext(reader)
        await reader.commit()
        with pytest.raises(raftq.QueueNotEmpty, match="cursor that is behind"):
            await operator.delete_queue("q")
        assert await a.cursors("q")
        assert [each async for each in reader]
        await reader.commit()
        await operator.delete_queue("q")
        assert await a.list_queues() == await b.list_queues() == []
