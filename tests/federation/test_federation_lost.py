"""A federated consumer's lost messages, stale acks and concurrent closes."""

import asyncio

import pytest
from federation_world import numbered, simulate

from raftq.errors import StaleReceipt


def test_a_move_keeps_the_message_and_its_fencing_token_but_an_outage_loses_it():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"], visibility_timeout=3)
        await client.send("q", b"x")
        async with client.consumer("q") as consumer:
            first = await anext(consumer)
            async with first.cancel_if_lost():
                await client.move_queue("q", "b")
                await asyncio.sleep(7)
            await first.nack(reject=True)
            await client.redrive("q")
            second = await anext(consumer)
            assert second.receipt.delivery > first.receipt.delivery
            world.power_loss("b")
            with pytest.raises(StaleReceipt):
                async with second.cancel_if_lost():
                    await asyncio.sleep(3.1)

    simulate(scenario, members="ab")


def test_flush_and_close_cover_every_cluster():
    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(20), keys=numbered(20))
        closed = client.consumer("q")
        await asyncio.gather(closed.close(), closed.open())
        assert await anext(closed, None) is None
        consumer = await client.consumer("q").open()
        last, *messages = [await anext(consumer) for _ in range(20)]
        assert {message.cluster for message in messages} == {"a", "b"}
        await client.ack(messages)
        for message in messages:
            await message.ack()
        with pytest.raises(StaleReceipt) as raised:
            await consumer.flush()
        assert len(raised.value.failed) == 19
        await last.ack()
        await asyncio.gather(consumer.close(), consumer.close())
        assert (await client.describe_queue("q")).in_flight == 0

    simulate(scenario, members="ab")


@pytest.mark.parametrize("steps", [1, 2, 4, 8])
def test_a_cancelled_close_still_closes_every_part(steps):
    async def scenario(_world, client):
        await client.create_queue("q", clusters=["a"])
        await client.send_many("q", numbered(5))
        consumer = await client.consumer("q", prefetch=5).open()
        await (await anext(consumer)).ack()
        closing = asyncio.create_task(consumer.close())
        for _ in range(steps):
            await asyncio.sleep(0)
        closing.cancel()
        await asyncio.sleep(1)
        assert len(await client.receive("q", max_messages=5)) == 4
        assert not list(client._resources.consumers)

    simulate(scenario, members="a")
