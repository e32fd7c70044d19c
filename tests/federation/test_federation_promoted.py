"""A move that republishes a promoted log copies its one history."""

import pytest
from federation_world import simulate
from support.promotion_world import promote_beyond_cut


@pytest.mark.usefixtures("without_admin")
def test_cursors_keep_their_place_across_skipped_offsets():
    async def scenario(world, client):
        async with world.direct("a") as a, world.direct("b") as b, world.direct("c") as c:
            await promote_beyond_cut(c, a, retain="log")
            await a.send("orders", b"cancelled")
            async with a.reader("orders", cursor="billing") as reader:
                assert [(await anext(reader)).offset for _ in range(2)] == [0, 1]
                await reader.commit()
            await c.delete_queue("orders", force=True)
            await client.create_queue("orders", clusters=["a"], retain="log")
            await client.move_queue("orders", to="b")
            unread = b.reader("orders", cursor="billing", follow=False)
            assert [(m.offset, m.body) async for m in unread] == [(2, b"paid"), (3, b"cancelled")]

    simulate(scenario)
