"""A subscription exists in every part of a queue, with the same settings."""

import asyncio

import pytest
from federation_world import numbered, simulated, take_all

import raftq
from raftq.federation.subscriptions import specs_of


@simulated
async def test_a_first_receive_subscribes_every_part(world, client):
    await client.create_queue("q", clusters=["a", "b"], partitions=2)
    await client.send_many("q", numbered(40))
    assert len(await client.receive("q", subscription="billing")) == 1
    assert len(await take_all(client)) == 40
    assert len(await client.receive("q", subscription="billing", max_messages=100)) == 39


@simulated
async def test_only_an_existing_subscription_works_while_a_part_is_down(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    await client.subscribe("q", "old")
    await client.send_many("q", numbered(40))
    world.power_loss("b")
    assert await client.receive("q", subscription="old")
    with pytest.raises(raftq.ConnectionFailed, match="needs every part"):
        await client.receive("q", subscription="new")
    async with client.consumer("q", subscription="new") as consumer:
        with pytest.raises(raftq.ConnectionFailed, match="needs every part"):
            await anext(consumer)
    assert set(await specs_of(client._registry.member("a"), "q", 5)) == {"default", "old"}


@simulated
async def test_a_receive_that_one_part_fills_is_use_in_all(world, client):
    await client.create_queue("q", clusters=["a", "b", "c"])
    await client.subscribe("q", "billing", expires_after=4)
    await client.send_many("q", numbered(60))
    await take_all(client)
    for _ in range(10):
        await client.ack(await client.receive("q", subscription="billing"))
        await asyncio.sleep(2.5)
    assert len(await client.receive("q", subscription="billing", max_messages=100)) == 50


@simulated
async def test_a_new_part_of_a_dead_letter_queue_gets_the_settings(world, client):
    await client.create_queue("dead", clusters=["a"])
    await client.subscribe("dead", "debugging", expires_after=600)
    await client.create_queue("q", clusters=["b"], dead_letter_queue="dead")
    specs = await specs_of(client._registry.member("b"), "dead", 5)
    assert specs["debugging"].expires_us == 600_000_000
