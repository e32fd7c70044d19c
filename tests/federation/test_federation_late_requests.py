"""A request of a move that a proxy delivers after the move has repeated it, and has ended, does nothing."""

import asyncio

from federation_interruptions import interrupt_move
from federation_world import numbered, simulate
from support.late_requests import hold_first_request


def test_a_late_request_does_not_begin_the_export_of_a_cancelled_move(monkeypatch):
    deliver = hold_first_request(monkeypatch, b"begin_export", is_cut=True)

    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(5))
        await interrupt_move(client, "copying")
        await client.cancel_move("q")
        deliver()
        await asyncio.sleep(3)
        assert (await client.update_queue("q", partitions=2)).partitions == 2

    simulate(scenario, members="ab")
