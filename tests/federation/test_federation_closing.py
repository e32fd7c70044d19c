"""Closing a federated client requeues the messages that it received before an exact move."""

import asyncio
from unittest.mock import patch

import pytest
from federation_world import bodies, numbered, simulate, simulated, take_all

from raftq.federation.moves.exact_move import ExactMove


async def fill(client):
    options = {"partitions": 2, "visibility_timeout": 300, "delivery_limit": 1}
    await client.create_queue("q", clusters=["a"], **options)
    await client.send_many("q", numbered(8), keys=numbered(8))


@pytest.mark.parametrize("route", ["b", "bc", "ba"])
def test_only_its_own_messages_are_requeued_and_no_failure_is_counted(route):
    async def scenario(world, client):
        await fill(client)
        others = await client.receive("q", max_messages=2)
        async with world.client() as closing:
            held = await closing.receive("q", max_messages=6)
            for cluster in route:
                await client.move_queue("q", cluster)
            await held[0].ack()
        assert sorted(bodies(await take_all(client))) == sorted(bodies(held[1:]))
        await client.ack(others)

    simulate(scenario)


@simulated
async def test_the_message_that_a_consumer_has_yielded_is_requeued(world, client):
    await fill(client)
    async with world.client() as closing, closing.consumer("q", prefetch=8) as consumer:
        await anext(consumer)
        await client.move_queue("q", "b")
    assert sorted(bodies(await take_all(client))) == numbered(8)


@simulated
async def test_closing_while_the_queue_is_fenced(world, client):
    await fill(client)
    closing, decide, closes = world.client(), ExactMove._decide, []
    await closing.receive("q", max_messages=8)

    async def close_first(move, new):
        closes.append(asyncio.create_task(closing.close()))
        await asyncio.sleep(2)
        return await decide(move, new)

    with patch.object(ExactMove, "_decide", close_first):
        await client.move_queue("q", "b")
    await closes[0]
    assert sorted(bodies(await take_all(client))) == numbered(8)


@simulated
async def test_closing_as_after_a_crash_counts_a_failure(world, client):
    await fill(client)
    closing = world.client()
    await closing.receive("q")
    await client.move_queue("q", "b")
    await closing.close(goodbye=False)
    assert len(await take_all(client)) == 7
    assert (await client.describe_queue("q")).dead == 1
