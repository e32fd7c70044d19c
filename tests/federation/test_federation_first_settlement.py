"""A federated client keeps the first settlement, acknowledges only what `auto_ack` yields, and reports lost sends."""

import asyncio
import pickle
from contextlib import suppress

import pytest
from federation_world import numbered, simulate, simulated

import raftq


@simulated
async def test_the_first_settlement_stands_and_a_copy_settles_nothing(world, client):
    await client.create_queue("q", clusters=["a", "b"])
    await client.send_many("q", numbered(4))
    async with client.consumer("q") as consumer:
        acked, nacked = await anext(consumer), await anext(consumer)
        await acked.ack()
        await nacked.nack(delay=100)
        for second in (acked.nack, lambda: client.nack(acked, reject=True), nacked.ack, lambda: client.ack(nacked)):
            with pytest.raises(raftq.StaleReceipt, match="first settlement"):
                await second()
    described = await client.describe_queue("q")
    assert (described.depth, described.dead) == (3, 0)
    copy = pickle.loads(pickle.dumps(acked))
    assert (copy.cluster, copy.body, isinstance(copy, raftq.FederatedMessage)) == (acked.cluster, acked.body, True)
    with pytest.raises(raftq.InvalidArgument, match="pickled copy"):
        await client.ack(copy)


@pytest.mark.parametrize("ending", ["break", "timeout", "close"])
def test_auto_ack_settles_only_what_it_yields(ending):
    async def scenario(_, client):
        await client.create_queue("q", clusters=["a", "b"])
        await client.send_many("q", numbered(400))
        seen = []

        async def consume(consumer, seconds):
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds if ending == "timeout" else None):
                    async for message in consumer:
                        seen.append(message)
                        if ending == "break":
                            break

        for step in range(1, 6):
            async with client.consumer("q", auto_ack=True, prefetch=20) as consumer:
                seen.append(await anext(consumer))
                await asyncio.sleep(0.5)
                consuming = asyncio.create_task(consume(consumer, 0.003 * step))
                if ending == "close":
                    await asyncio.sleep(0.003 * step)
                    await consumer.close()
                await consuming
            assert (await client.describe_queue("q")).depth == 400 - len(seen) > 0

    simulate(scenario, members="ab")


@pytest.mark.parametrize("is_awaited", [False, True])
def test_close_raises_unless_the_receipt_has(is_awaited):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        new = world.client(timeout=3)
        producer = await new.producer("q").open()
        world.power_loss("a")
        receipt = await producer.submit(b"")
        if is_awaited:
            with pytest.raises(raftq.RaftqError):
                await receipt
        [outcome] = await asyncio.gather(new.close(), return_exceptions=True)
        assert isinstance(outcome, ExceptionGroup) is not is_awaited

    simulate(scenario, members="ab")
