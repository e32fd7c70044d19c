"""A federated queue that expires has one cluster, and leaves no record that blocks its name."""

import asyncio

import pytest
from federation_world import simulated

import raftq

EXPIRES = 20


async def create_and_let_expire(client):
    await client.create_queue("q", clusters=["b"], expires_after=EXPIRES)
    await client.send("q", b"unwanted")
    await asyncio.sleep(2 * EXPIRES)


@simulated
async def test_use_keeps_it_and_the_first_client_to_miss_it_removes_its_record(world, client):
    await client.create_queue("q", expires_after=EXPIRES)
    for use in (lambda: client.receive("q"), lambda: client.create_queue("q", exist_ok=True)) * 2:
        await asyncio.sleep(EXPIRES - 5)
        await use()
    assert [each.options["expires_after"] for each in await client.list_queues()] == [EXPIRES]
    await asyncio.sleep(2 * EXPIRES)
    assert await client.list_queues() == []
    for call in client.get_queue, client.receive, lambda name: client.send(name, b"late"):
        await create_and_let_expire(client)
        with pytest.raises(raftq.QueueNotFound):
            async with asyncio.timeout(2):
                await call("q")
        assert await client._registry.list_queues() == []


@simulated
async def test_its_name_can_be_used_again_with_other_options(world, client):
    await create_and_let_expire(client)
    await client.create_queue("q", clusters=["a", "b"])
    await client.send("q", b"new")
    assert [each.body for each in await client.receive("q", wait=5)] == [b"new"]


@simulated
async def test_it_expires_after_an_update_and_a_move(world, client):
    await client.create_queue("q", clusters=["a"])
    await client.update_queue("q", expires_after=EXPIRES)
    await asyncio.sleep(EXPIRES - 5)
    await client.move_queue("q", "b")
    await asyncio.sleep(EXPIRES - 5)
    assert (await client.get_queue("q")).clusters == ("b",)
    await asyncio.sleep(EXPIRES)
    assert await client.list_queues() == []


@simulated
async def test_it_cannot_be_split(world, client):
    await client.create_queue("split", clusters=["a", "b"])
    await client.create_queue("dead", clusters=["a"], expires_after=EXPIRES)
    for call in (
        client.create_queue("q", clusters=["a", "b"], expires_after=EXPIRES),
        client.update_queue("split", expires_after=EXPIRES),
        client.update_queue("split", dead_letter_queue="dead"),
    ):
        with pytest.raises(raftq.InvalidArgument, match="cannot be split over clusters with expires_after"):
            await call
