"""A subscription ends while somebody waits for its messages; one that is waited for does not expire."""

import asyncio

import pytest
from support.server_world import CLIENT_PORT, NAMES

from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueNotFound


async def consume(client, queue, subscription, seen):
    async with client.consumer(queue, subscription=subscription) as consumer:
        async for message in consumer:
            seen.append(message.body)
            await message.ack()


def test_consumers_fail_when_their_subscription_is_deleted(world):
    """It was made again, with all old messages, by the consumer that nobody had told."""

    async def scenario(client):
        await client.create_queue("ended", partitions=4)
        await client.subscribe("ended", "billing")
        loop, seen = asyncio.get_running_loop(), []
        consuming = loop.create_task(consume(client, "ended", "billing", seen))
        waiting = loop.create_task(client.receive("ended", subscription="billing", wait=60.0))
        await asyncio.sleep(1.0)
        await client.unsubscribe("ended", "billing")
        for each in (consuming, waiting):
            with pytest.raises(InvalidArgument, match="'billing' of queue 'ended' has ended"):
                async with asyncio.timeout(1.0):
                    await each
        await client.send("ended", b"later")
        assert list((await client.describe_queue("ended")).subscriptions) == ["default"]
        assert seen == []

    world.carry_out(scenario)


def test_many_tasks_that_receive_do_not_make_it_again(world):
    async def scenario(client):
        await client.create_queue("shared", partitions=3)
        await client.subscribe("shared", "billing")

        async def work():
            while True:
                await client.ack(await client.receive("shared", subscription="billing", wait=60.0))

        working = [asyncio.get_running_loop().create_task(work()) for _ in range(8)]
        await asyncio.sleep(1.0)
        for number in range(30):
            await client.send("shared", b"%d" % number)
            await asyncio.sleep(0.0005 * (number % 7))
        await asyncio.sleep(1.0)
        await client.unsubscribe("shared", "billing")
        await asyncio.sleep(1.0)
        assert [str(each.exception())[:26] for each in working] == ["the subscription 'billing'"] * 8
        assert list((await client.describe_queue("shared")).subscriptions) == ["default"]

    world.carry_out(scenario)


def test_a_consumer_keeps_its_subscription_through_a_long_wait(world):
    async def scenario(client):
        await client.create_queue("quiet", partitions=4)
        await client.subscribe("quiet", "nightly", expires_after=10.0)
        seen = []
        consuming = asyncio.get_running_loop().create_task(consume(client, "quiet", "nightly", seen))
        await asyncio.sleep(100.0)
        await client.send("quiet", b"at last")
        await asyncio.sleep(1.0)
        assert seen == [b"at last"]
        consuming.cancel()

    world.carry_out(scenario)


def test_a_queue_that_is_being_created_can_be_received_from(world):
    async def scenario(client):
        loop = asyncio.get_running_loop()
        async with AsyncClient(f"raftq://n2:{CLIENT_PORT}", outside=world.client_environment) as other:
            for number in range(8):
                name = f"soon-{number}"
                creating = loop.create_task(client.create_queue(name, partitions=6))
                names = []
                while name not in names:
                    await asyncio.sleep(0.0003)
                    names = [queue.name for queue in await other.list_queues()]
                assert await other.receive(name) == []
                await creating

    world.carry_out(scenario)


@pytest.mark.parametrize("keeper", NAMES)
def test_receive_finds_a_queue_that_was_recreated_in_other_groups(world, keeper):
    """Whoever leads the metadata."""
    if (leader := world.leader(0)) != keeper:
        world.machines[leader].process.call(world.group(leader, 0).transfer, keeper)
    world.leader(0, among=[keeper])

    async def scenario(client):
        url = f"raftq://n1:{CLIENT_PORT}"
        async with AsyncClient(url, outside=world.client_environment) as other:
            for partitions in (1, 2, 1, 3):
                await other.create_queue("anew", partitions=partitions)
                await other.send("anew", b"x")
                async with asyncio.timeout(2.0):
                    (message,) = await client.receive("anew", wait=1.0)
                await client.ack([message])
                await other.delete_queue("anew")
        with pytest.raises(QueueNotFound):
            async with asyncio.timeout(2.0):
                await client.receive("anew", wait=1.0)

    world.carry_out(scenario)
