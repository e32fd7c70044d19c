"""What users of other queues complain about, each as a test that would show it here.

The first sentence of such a test is the complaint.
"""

import asyncio
import contextlib

import pytest
from fake_server import K, run

from raftq.base.wire import requests
from raftq.errors import InvalidArgument, StaleReceipt


async def settled(cluster, count, name="orders"):
    """Until so many messages are settled."""
    for _ in range(1_000):
        if cluster.describe(name)["settled"] >= count:
            return
        await asyncio.sleep(0.01)
    raise AssertionError(cluster.describe(name))


def cut_off(cluster, client):
    """The machine of the client of this number is unreachable, until the fabric heals."""
    cluster.fabric.partition([f"client{client}"], list(cluster.nodes))
    for node in cluster.nodes:
        cluster.fabric.reset_connections(f"client{client}", node)


def test_two_long_jobs_do_not_keep_the_third_worker_idle():
    """Most of the prefetch is at work for long: what is free is used all the same."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"%d" % number for number in range(6)])
            async with client.consumer("orders", prefetch=3) as consumer:
                long_jobs = [await anext(consumer), await anext(consumer)]
                async with asyncio.timeout(1):
                    for _ in range(4):
                        await (await anext(consumer)).ack()
                await consumer.flush()
                assert cluster.describe("orders")["settled"] == 4
                for job in long_jobs:
                    await job.ack()

    run(scenario)


def test_a_slow_handler_costs_its_own_message_and_never_the_connection():
    """Some brokers close the connection of a consumer that is slow with one message.

    Here, of a hundred messages that came together, one takes for ever: it alone comes back, and says why.
    """

    async def scenario(cluster):
        cluster.create_queue("orders", visibility_timeout=2.0, delivery_limit=1)
        loop = asyncio.get_running_loop()
        async with cluster.client() as client:
            await client.send_many("orders", [b"%d" % number for number in range(100)])
            async with client.consumer("orders", max_handling_time=5.0) as consumer:
                slow = await anext(consumer)
                begun = loop.time()
                for _ in range(99):
                    message = await anext(consumer)
                    await asyncio.sleep(0.2)
                    await message.ack()
                await settled(cluster, 99)
                assert loop.time() - begun > 15
                assert cluster.describe("orders")["dead"] == 1
                [nack] = [each for each in cluster.settles if each.action == requests.NACK]
                assert (nack.count, nack.reason) == (True, "handled for more than 5 s")
                await slow.ack()
                with pytest.raises(StaleReceipt, match="1 message "):
                    await consumer.flush()
            assert cluster.n1.heard.count(K.HELLO) == 1

    run(scenario)


def test_a_stuck_consumer_does_not_keep_what_it_fetched_ahead():
    """Its only handler hangs: the others get all the messages, and it none until it asks again."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client, cluster.client() as other:
            await client.send_many("orders", [b"%d" % number for number in range(10)])
            async with client.consumer("orders", prefetch=10, max_handling_time=5.0) as consumer:
                await anext(consumer)
                await asyncio.sleep(4)
                assert await other.receive("orders", max_messages=10) == []
                await asyncio.sleep(2)
                messages = await other.receive("orders", max_messages=10)
                assert len(messages) == 10
                assert [each.delivery_count for each in messages] == [2] * 10
                await other.ack(messages[1:])
                await other.nack(messages[0])
                await asyncio.sleep(10)
                assert cluster.describe("orders")["in_flight"] == 0
                assert (await anext(consumer)).body == b"0"

    run(scenario)


def test_many_workers_share_a_consumer():
    """All of them wait for the same consumer; each message wakes one, and none is forgotten."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        seen = []

        async def work(consumer):
            async for message in consumer:
                seen.append(message.body)
                await asyncio.sleep(0.1)
                await message.ack()

        async with cluster.client() as client, client.consumer("orders") as consumer:
            loop = asyncio.get_running_loop()
            workers = [loop.create_task(work(consumer)) for _ in range(10)]
            for _ in range(5):
                await asyncio.sleep(1)
                await client.send_many("orders", [b"x"] * 10)
            await asyncio.sleep(0.15)
            assert len(seen) == 50
            await settled(cluster, 50)
        await asyncio.gather(*workers)

    run(scenario)


def test_prefetch_can_be_changed_at_any_time():
    """With some queues prefetch is fixed once a consumer has started."""

    async def scenario(cluster):
        cluster.create_queue("orders", partitions=2)
        loop = asyncio.get_running_loop()

        def in_flight():
            return cluster.describe("orders")["in_flight"]

        async with cluster.client() as client, client.consumer("orders", prefetch=2) as consumer:
            # A fetch waits, with a credit of two; now it is to bring ten.
            await asyncio.sleep(1)
            consumer.prefetch = 10
            keys = [b"%d" % number for number in range(200)]  # Either group can fill the largest prefetch.
            await client.send_many("orders", [b"x"] * 200, keys=keys)
            await asyncio.sleep(0.1)
            assert in_flight() == 10
            handled = await anext(consumer)

            # What is above the new bound goes back at once, and uncounted; what is handled stays.
            consumer.prefetch = 4
            await asyncio.sleep(0.1)
            assert in_flight() == 4
            consumer.prefetch = 0
            await asyncio.sleep(0.1)
            assert in_flight() == 1
            assert all(not each.count for each in cluster.settles)

            # Paused: nothing is handed out any more, and nothing is fetched.
            waiting = loop.create_task(anext(consumer))
            await asyncio.sleep(30)
            assert not waiting.done()
            await handled.ack()
            await settled(cluster, 1)
            assert in_flight() == 0
            consumer.prefetch = 50
            await asyncio.sleep(0.1)
            assert waiting.done()
            assert in_flight() == 50
            with pytest.raises(InvalidArgument, match="prefetch must be 0 to 10000"):
                consumer.prefetch = -1

    run(scenario, groups=2)


def test_what_is_acknowledged_by_itself_is_never_handled_twice():
    """At most once: clients vanish while they handle messages, and nobody gets those again."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        seen = []
        async with contextlib.AsyncExitStack() as stack:
            other = await stack.enter_async_context(cluster.client())
            await other.send_many("orders", [b"%04d" % number for number in range(1_000)])
            for _ in range(10):
                client = await stack.enter_async_context(cluster.client(timeout=1.0))
                consumer = client.consumer("orders", auto_ack=True, prefetch=50)
                await stack.enter_async_context(consumer)
                for _ in range(30):
                    seen.append((await anext(consumer)).body)
                    await asyncio.sleep(0.001)
                cut_off(cluster, cluster.clients)
                await asyncio.sleep(2)
            async with other.consumer("orders", auto_ack=True) as consumer:
                try:
                    async with asyncio.timeout(5):
                        async for message in consumer:
                            seen.append(message.body)
                except TimeoutError:
                    pass
            cluster.fabric.heal()
        assert len(seen) == len(set(seen))
        assert 950 <= len(seen) <= 1_000

    run(scenario)


def test_leaving_a_consumer_that_acknowledges_by_itself_loses_next_to_nothing():
    """A slow handler has one message acknowledged ahead of it at most, whatever is prefetched."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 1_000)
            async with client.consumer("orders", auto_ack=True) as consumer:
                for _ in range(20):
                    await anext(consumer)
                    await asyncio.sleep(0.1)
            counts = cluster.describe("orders")
            assert counts["settled"] == 20
            assert counts["ready"] == 980

    run(scenario)


def test_prefetched_messages_that_another_client_acked_are_not_yielded():
    """The connection is gone for five seconds, the prefetched messages went back and were handled."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client, cluster.client() as other:
            await client.send_many("orders", [b"%d" % number for number in range(100)])
            async with client.consumer("orders", prefetch=50) as consumer:
                first = await anext(consumer)
                await first.ack()
                await consumer.flush()
                cut_off(cluster, 1)
                await asyncio.sleep(5)
                taken = await other.receive("orders", max_messages=60)
                await other.ack(taken)
                cluster.fabric.heal()
                await asyncio.sleep(5)
                seen = []
                for _ in range(39):
                    message = await anext(consumer)
                    seen.append(message.body)
                    await message.ack()
                await consumer.flush()
                assert not {message.body for message in taken} & set(seen)

    run(scenario)


def test_a_busy_partition_does_not_hide_a_quiet_one():
    """Thousands wait in one partition, one message in others: those come once their group has responded."""

    async def scenario(cluster):
        queue = cluster.create_queue("orders", partitions=4)
        async with cluster.client() as client:
            by_partition = {}
            for number in range(100):
                receipt = await client.send("orders", b"seed", key=b"%d" % number)
                by_partition.setdefault(receipt.partition, b"%d" % number)
            await client.ack(await client.receive("orders", max_messages=100))
            busy, *quiet = (by_partition[partition] for partition in range(len(queue.groups)))
            await client.send_many("orders", [b"busy"] * 5_000, keys=busy)
            for key in quiet:
                await client.send("orders", b"quiet", key=key)
            async with client.consumer("orders", prefetch=100) as consumer:
                found = []
                for _ in range(300):
                    message = await anext(consumer)
                    found.append(message.body)
                    await message.ack()
                assert found.count(b"quiet") == 3

    run(scenario, groups=2)


def test_each_receive_may_have_its_own_visibility():
    async def scenario(cluster):
        cluster.create_queue("orders", visibility_timeout=60.0)
        async with cluster.client() as client:
            await client.send_many("orders", [b"short", b"long", b"usual"])
            for seconds in (1.0, 10.0, None):
                await client.receive("orders", visibility_timeout=seconds)
            for pause, body in ((2, b"short"), (9, b"long"), (50, b"usual")):
                await asyncio.sleep(pause)
                cluster.groups[1].tick()
                assert [m.body for m in await client.receive("orders", max_messages=3)] == [body]

    run(scenario)


def test_a_message_can_be_given_back_without_blame():
    """Again at once or later, counted or not, with a reason; or never again."""

    async def scenario(cluster):
        cluster.create_queue("orders", delivery_limit=2)
        async with cluster.client() as client, client.consumer("orders", prefetch=1) as consumer:
            await client.send("orders", b"x")
            loop = asyncio.get_running_loop()
            for _ in range(10):
                await (await anext(consumer)).nack(count=False)
            await (await anext(consumer)).nack(delay=5.0, reason="not yet")
            begun = loop.time()
            asyncio.get_running_loop().call_later(5.1, cluster.groups[1].tick)
            message = await anext(consumer)
            assert loop.time() - begun >= 5
            assert message.delivery_count == 12
            await message.nack(reject=True, reason="no use")
            assert cluster.describe("orders")["dead"] == 1

    run(scenario)


def test_a_failure_does_not_let_the_next_of_its_key_overtake_it():
    """Much is prefetched when a message fails: what came with it and stands behind it goes back, too."""

    async def scenario(cluster):
        cluster.create_queue("orders", partitions=2, ordering="key", delivery_limit=0)
        numbers = range(200)
        keys = [b"%d" % (number % 7) for number in numbers]
        done = {key: [] for key in keys}
        async with cluster.client() as client:
            await client.send_many("orders", [b"%d" % number for number in numbers], keys=keys)
            async with client.consumer("orders", prefetch=50) as consumer:
                while sum(map(len, done.values())) < 200:
                    message = await anext(consumer)
                    if message.delivery_count == 1 and int(message.body) % 5 == 0:
                        await message.nack()
                    else:
                        done[message.key].append(int(message.body))
                        await message.ack()
                await consumer.flush()
        assert done == {b"%d" % key: list(numbers)[key::7] for key in range(7)}

    run(scenario)


def test_a_small_queue_takes_much_while_its_consumers_work():
    """Batches go in whole: the library must not make any that never fit."""

    async def scenario(cluster):
        cluster.create_queue("few", max_messages=10)
        cluster.create_queue("light", max_bytes=10_000, partitions=2)
        async with cluster.client() as client:
            for queue, size in (("few", 3), ("light", 1_000)):
                bodies = [(b"%d" % number).ljust(size) for number in range(200)]
                async with client.consumer(queue, auto_ack=True) as consumer:
                    sending = client.send_many(queue, bodies[:100])
                    one_by_one = (client.send(queue, body) for body in bodies[100:])
                    work = asyncio.gather(sending, *one_by_one)
                    received = [(await anext(consumer)).body for _ in bodies]
                    await work
                assert sorted(received) == sorted(bodies)
                assert await client.receive(queue) == []

    run(scenario)


def test_prefetched_messages_have_their_visibility_extended():
    """With some libraries heartbeats are left to the user, and messages that were fetched ahead expire."""

    async def scenario(cluster):
        cluster.create_queue("orders", visibility_timeout=2.0, delivery_limit=1)
        async with cluster.client() as client, client.consumer("orders") as consumer:
            await client.send_many("orders", [b"x"] * 100)
            for _ in range(100):
                message = await anext(consumer)
                await asyncio.sleep(0.5)
                await message.ack()
            await consumer.flush()
            assert cluster.describe("orders")["settled"] == 100

    run(scenario)


def test_idle_consumers_say_next_to_nothing():
    """With some brokers many idle consumers keep the processors busy.

    Here each says less than one short frame a second, to be heard when its connection breaks.
    """

    async def scenario(cluster):
        cluster.create_queue("orders")
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(20):
                client = await stack.enter_async_context(cluster.client())
                await stack.enter_async_context(client.consumer("orders"))
            await asyncio.sleep(1)
            heard = len(cluster.n1.heard)
            await asyncio.sleep(100)
            assert len(cluster.n1.heard) - heard < 20 * 100

    run(scenario)
