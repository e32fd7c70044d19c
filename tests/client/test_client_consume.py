"""Consumers: prefetch, keep-alive, merged acks, release."""

import asyncio

import pytest
from fake_server import K, run

from raftq.base.wire import requests
from raftq.errors import QueueNotFound, StaleReceipt

# --- Consumers -----------------------------------------------------------------------------------


def test_a_consumer_acks_in_ranges():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"%d" % each for each in range(500)])
            seen = []
            async with client.consumer("orders", prefetch=200) as consumer:
                async for message in consumer:
                    seen.append(message.body)
                    await message.ack()
                    if len(seen) == 500:
                        break
                await consumer.flush()
                assert cluster.describe("orders")["settled"] == 500
            assert seen == [b"%d" % each for each in range(500)]
            acks = [each for each in cluster.settles if each.action == requests.ACK]
            assert sum(len(each.items) for each in acks) < 20

    run(scenario)


def test_a_consumer_keeps_messages_alive():
    """Some brokers run a task twice when it takes longer than the visibility timeout.

    Here messages are handled, and wait in the buffer, for five times as long: nothing expires.
    """

    async def scenario(cluster):
        cluster.create_queue("orders", visibility_timeout=2.0)
        async with cluster.client() as client:
            await client.send_many("orders", [b"a", b"b", b"c"])
            async with client.consumer("orders") as consumer:
                counts = []
                async for message in consumer:
                    await asyncio.sleep(10)
                    await message.ack()
                    counts.append(message.delivery_count)
                    if len(counts) == 3:
                        break
                await consumer.flush()
            assert counts == [1, 1, 1]
            assert cluster.describe("orders")["settled"] == 3

    run(scenario)


def block(loop, micros):
    """Let time pass while nothing else has a turn. As on a real loop, due timers run in the next one."""
    until = loop.now + micros
    while loop._advance(until):
        pass
    loop.now = until


def test_a_handler_that_never_waits_loses_nothing():
    """Some clients are cut off, and get all again, when a handler works on without an `await` that waits."""

    async def scenario(cluster):
        cluster.create_queue("orders", visibility_timeout=2.0)
        async with cluster.client() as client:
            await client.send_many("orders", [b"%d" % each for each in range(500)])
            counts = []
            async with client.consumer("orders", prefetch=100) as consumer:
                async for message in consumer:
                    block(cluster.loop, 35_000)
                    await message.ack()
                    counts.append(message.delivery_count)
                    if len(counts) == 500:
                        break
                await consumer.flush()
            assert set(counts) == {1}
            assert cluster.describe("orders")["settled"] == 500

    run(scenario)


def test_what_makes_a_handler_fail_ends_as_a_dead_letter():
    """Also where each failure ends the program, and another one is started."""

    async def scenario(cluster):
        cluster.create_queue("orders", delivery_limit=2)
        async with cluster.client() as client:
            await client.send_many("orders", [b"fine", b"poison", b"fine too"])
        seen = []

        async def work():
            async with cluster.client() as client, client.consumer("orders") as consumer:
                async for message in consumer:
                    if message.body == b"poison":
                        raise ValueError("no use for it")
                    seen.append(message.body)
                    await message.ack()

        for _ in range(2):
            with pytest.raises(ValueError, match="no use"):
                await work()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5):
                await work()
        assert seen == [b"fine", b"fine too"]
        (letter,) = cluster.groups[1].machine.dead_letters(cluster.queues["orders"].id, 0, "default")
        assert (letter.reason, letter.error) == ("delivery_limit", "no use for it")

    run(scenario)


def test_what_makes_a_program_fail_that_receives_lists_ends_as_a_dead_letter():
    async def scenario(cluster):
        cluster.create_queue("orders", delivery_limit=2)
        async with cluster.client() as client:
            await client.send_many("orders", [b"poison", b"fine"])

        async def work():
            async with cluster.client() as client:
                first, _ = await client.receive("orders", max_messages=10, wait=5.0)
                assert first.body == b"poison"
                raise ValueError("no use for it")

        for _ in range(2):
            with pytest.raises(ValueError, match="no use"):
                await work()
        async with cluster.client() as client:
            (message,) = await client.receive("orders", max_messages=10, wait=5.0)
            assert message.body == b"fine"

    run(scenario)


def test_a_failure_blames_nobody_where_several_were_handled():
    async def scenario(cluster):
        cluster.create_queue("orders", delivery_limit=1)
        async with cluster.client() as client:
            await client.send_many("orders", [b"%d" % number for number in range(20)])

            async def handle(consumer):
                message = await anext(consumer)
                await asyncio.sleep(0.1)
                if message.body == b"7":
                    raise ValueError("no use for it")
                await asyncio.sleep(0.1)

            async def work():
                async with client.consumer("orders") as consumer, asyncio.TaskGroup() as group:
                    for _ in range(20):
                        group.create_task(handle(consumer))

            with pytest.raises(ExceptionGroup):
                await work()
            assert cluster.describe("orders")["dead"] == 0

    run(scenario)


def test_what_is_there_can_be_taken_without_waiting():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client, client.consumer("orders") as consumer:
            await client.send_many("orders", [b"x"] * 10)
            await asyncio.sleep(1)
            for _ in range(10):
                await asyncio.sleep(0.1)
                async with asyncio.timeout(0):
                    message = await anext(consumer)
                await message.ack()

    run(scenario)


def test_a_consumer_lets_go_of_what_takes_too_long():
    async def scenario(cluster):
        cluster.create_queue("orders", visibility_timeout=2.0)
        async with cluster.client() as client, cluster.client() as other:
            await client.send("orders", b"a")
            async with client.consumer("orders", max_handling_time=5.0) as consumer:
                message = await anext(consumer)
                await asyncio.sleep(4)
                assert await other.receive("orders") == []
                await asyncio.sleep(6)
                assert [each.body for each in await other.receive("orders", wait=0.1)] == [b"a"]
                await message.ack()
                with pytest.raises(StaleReceipt):
                    await consumer.flush()

    run(scenario)


def test_flush_waits_for_acks_on_their_way():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 10)
            async with client.consumer("orders") as consumer:
                for _ in range(10):
                    await (await anext(consumer)).ack()
                cluster.n1.delay[K.SETTLE] = 0.3
                await asyncio.sleep(0.1)
                loop = asyncio.get_running_loop()
                begun = loop.time()
                await consumer.flush()
                assert loop.time() - begun > 0.15
                cluster.n1.delay.clear()

    run(scenario)


def test_leaving_a_consumer_releases_what_was_prefetched():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 10)
            async with client.consumer("orders", prefetch=10) as consumer:
                message = await anext(consumer)
                await message.ack()
                assert cluster.describe("orders")["in_flight"] == 10
            assert cluster.describe("orders")["ready"] == 9
            assert cluster.describe("orders")["settled"] == 1
            releases = [each for each in cluster.settles if each.action == requests.NACK]
            assert all(not each.count and not each.time_us for each in releases)
            with pytest.raises(StopAsyncIteration):
                await anext(consumer)

    run(scenario)


def test_prefetch_is_the_bound_of_what_is_in_hand():
    async def scenario(cluster):
        cluster.create_queue("orders", partitions=4)
        async with cluster.client() as client:
            keys = [b"%d" % each for each in range(1_000)]
            await client.send_many("orders", [b"x"] * 1_000, keys=keys)
            highest = 0
            async with client.consumer("orders", prefetch=50) as consumer:
                for _ in range(400):
                    message = await anext(consumer)
                    highest = max(highest, cluster.describe("orders")["in_flight"])
                    await message.ack()
                    await asyncio.sleep(0.001)
            # Acks on their way are in flight for the server, and not in hand any more.
            assert 50 <= highest <= 75

    run(scenario, groups=2)


def test_a_consumer_survives_reconnects():
    """With some clients a consumer is silently dead after a reconnect."""

    async def scenario(cluster):
        cluster.create_queue("orders", partitions=2)
        loop = asyncio.get_running_loop()
        bodies = [b"%d" % each for each in range(2_000)]

        async def nemesis():
            for _ in range(40):
                await asyncio.sleep(0.05)
                for node in cluster.nodes.values():
                    node.break_connections()

        async with cluster.client() as client:
            await client.send_many("orders", bodies, keys=bodies)
            seen = []
            breaking = loop.create_task(nemesis())
            async with client.consumer("orders", prefetch=100) as consumer:
                async for message in consumer:
                    seen.append(message.body)
                    await message.ack()
                    await asyncio.sleep(0.001)
                    if len(seen) == 2_000:
                        break
                await consumer.flush()
            await breaking
            assert sorted(seen) == sorted(bodies)
            assert cluster.describe("orders")["settled"] == 2_000

    run(scenario, nodes=2, groups=2)


def test_a_consumer_that_is_entered_again_goes_on():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 100)
            consumer = client.consumer("orders", prefetch=10)
            begun = asyncio.get_running_loop().time()
            for _ in range(2):
                async with consumer:
                    for _ in range(50):
                        await (await anext(consumer)).ack()
            assert asyncio.get_running_loop().time() - begun < 5
            assert cluster.describe("orders")["settled"] == 100

    run(scenario)


def test_auto_ack_and_nack_from_a_consumer():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"a", b"b"])
            async with client.consumer("orders", auto_ack=True) as consumer:
                assert (await anext(consumer)).body == b"a"
            assert cluster.describe("orders")["settled"] == 1
            async with client.consumer("orders", auto_ack=False) as consumer:
                message = await anext(consumer)
                await message.nack(reason="again")
                again = await anext(consumer)
                assert (again.body, again.delivery_count) == (b"b", message.delivery_count + 1)
                await again.ack()
            assert cluster.describe("orders")["settled"] == 2

    run(scenario)


def test_a_consumer_of_a_deleted_queue_ends_with_the_error():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client, client.consumer("orders") as consumer:
            waiting = asyncio.get_running_loop().create_task(anext(consumer))
            await asyncio.sleep(1)
            cluster.delete_queue("orders")
            with pytest.raises(QueueNotFound):
                await waiting

    run(scenario)
