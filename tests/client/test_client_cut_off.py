"""A group that nobody leads, a call that is cancelled, a client that is closed: what goes on all the same."""

import asyncio
import re

import pytest
from fake_server import K, run

from raftq.base.placement.partitioner import partition_for
from raftq.errors import Busy, InvalidArgument, NotInstalled, QueueNotFound, RaftqError

KEYS = [next(b"%d" % k for k in range(99) if partition_for(b"%d" % k, 2, 0) == p) for p in (0, 1)]
"""One for each of two partitions."""


async def publish_to_both(client, count):
    for key in KEYS:
        await client.send_many("orders", [b"x"] * count, keys=key)


def counts(cluster, partition):
    """Of one partition, whose group is asked what time it is first."""
    group = cluster.groups[partition + 1]
    group.tick()
    return group.machine.describe(cluster.queues["orders"].id, partition).subscriptions[0]


# --- One group of two without a leader -----------------------------------------------------------


def test_a_consumer_goes_on_with_the_groups_that_have_a_leader():
    async def scenario(cluster):
        loop = asyncio.get_running_loop()
        cluster.create_queue("orders", partitions=2)
        async with cluster.client() as client, client.consumer("orders", prefetch=10) as consumer:
            await asyncio.sleep(1)
            cluster.groups[2].leader = None
            waits = []

            async def publish():
                for _ in range(60):
                    await client.send("orders", b"%f" % loop.time(), key=KEYS[0])
                    await asyncio.sleep(1)

            publishing = asyncio.create_task(publish())
            async for message in consumer:
                waits.append(loop.time() - float(message.body))
                await message.ack()
                if len(waits) == 60:
                    break
            await publishing
            assert max(waits) < 1.5, "messages a second, for a minute"
            cluster.groups[1].leader = None
            begun = loop.time()
            with pytest.raises(RaftqError, match="no leader"):
                await client.receive("orders")
            assert 25 < loop.time() - begun < 32, "there is nobody to ask"

    run(scenario, groups=2)


@pytest.mark.parametrize("partitions", [1, 4])
@pytest.mark.parametrize("trouble", ["leaderless", "silent", "busy"])
def test_a_receive_that_fails_names_the_time_that_its_caller_gave(partitions, trouble):
    """Whatever part of it was spent on the group, or the attempt, that failed last."""

    async def scenario(cluster):
        cluster.create_queue("orders", partitions=partitions)
        async with cluster.client(timeout=10.0) as client:
            await client.receive("orders")
            if trouble == "leaderless":
                for group in cluster.groups.values():
                    group.leader = None
            elif trouble == "silent":
                cluster.n1.silent = True
            else:
                cluster.n1.refuse[K.RECEIVE] = [Busy("too much to do") for _ in range(10_000)]
            with pytest.raises(RaftqError, match=r"(within|tried for) 10 s") as raised:
                await client.receive("orders")
            assert len(re.findall(r"\d s\b", str(raised.value))) == 1

    run(scenario, groups=4)


def test_messages_are_kept_alive_where_there_is_a_leader():
    async def scenario(cluster):
        cluster.create_queue("orders", partitions=2, visibility_timeout=5.0)
        async with cluster.client() as client:
            await publish_to_both(client, 5)
            async with client.consumer("orders") as consumer:
                for _ in range(10):
                    await anext(consumer)
                cluster.groups[2].leader = None
                await asyncio.sleep(20)
                assert counts(cluster, 0).in_flight == 5
                cluster.groups[2].leader = "n1"

    run(scenario, groups=2)


def test_acks_reach_the_groups_that_have_a_leader():
    async def scenario(cluster):
        cluster.create_queue("orders", partitions=2, visibility_timeout=60.0)
        async with cluster.client() as client:
            await publish_to_both(client, 5)
            async with client.consumer("orders") as consumer:
                found = [await anext(consumer) for _ in range(10)]
                cluster.groups[2].leader = None
                await next(each for each in found if each.partition == 1).ack()
                await asyncio.sleep(0.1)
                for message in found:
                    if message.partition == 0:
                        await message.ack()
                await asyncio.sleep(0.1)
                assert counts(cluster, 0).settled == 5
                cluster.groups[2].leader = "n1"
                await consumer.flush()
                assert counts(cluster, 1).settled == 1

    run(scenario, groups=2)


# --- Cancelled, or without an answer -------------------------------------------------------------


def test_a_flush_that_was_cut_off_makes_nothing_stale():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 10)
            async with client.consumer("orders") as consumer:
                for _ in range(10):
                    await (await anext(consumer)).ack()
                cluster.n1.delay[K.SETTLE] = 0.3
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.1):
                        await consumer.flush()
                await consumer.flush()
                assert cluster.describe("orders")["settled"] == 10

    run(scenario)


def test_a_message_whose_nack_failed_is_redelivered():
    """It is not kept alive for ever by the consumer that failed to say so."""

    async def scenario(cluster):
        cluster.create_queue("orders", visibility_timeout=5.0)
        async with cluster.client(timeout=3) as client, cluster.client() as other:
            await client.send("orders", b"x")
            async with client.consumer("orders", prefetch=1) as consumer:
                message = await anext(consumer)
                consumer.prefetch = 0
                cluster.groups[1].leader = None
                with pytest.raises(RaftqError):
                    await message.nack(reason="bad")
                cluster.groups[1].leader = "n1"
                (again,) = await other.receive("orders", wait=10)
                assert again.delivery_count == 2

    run(scenario)


def test_a_queue_that_was_made_anew_is_not_deleted_by_a_repeated_request():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            deleting = asyncio.create_task(client.delete_queue("orders", force=True))
            while "orders" in cluster.queues:
                if cluster.controls:  # The queue's id is asked for first.
                    cluster.n1.swallow[K.CONTROL] = 1
                await asyncio.sleep(0.0001)
            cluster.create_queue("orders")
            await deleting
            asked = [each["do"] for each in cluster.controls]
            assert asked.count("delete_queue") == 2
            assert cluster.queues["orders"].id == 2

    run(scenario)


def test_a_retried_replace_node_succeeds_after_a_lost_response():
    """It is up by then, and an error for anybody who asks for the first time."""

    async def scenario(cluster):
        cluster.n1.incarnation = 0
        async with cluster.client() as client:
            replacing = asyncio.create_task(client.replace_node("n1"))
            while not cluster.n1.incarnation:
                if cluster.controls:  # Which directory is the node's is asked for first.
                    cluster.n1.swallow[K.CONTROL] = 1
                await asyncio.sleep(0.0001)
            assert await replacing == []
            with pytest.raises(InvalidArgument, match="only one that is gone"):
                await client.replace_node("n1")

    run(scenario)


def test_commands_of_an_old_session_do_not_end_those_of_the_new_one():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"%d" % each for each in range(9)])
            await client.ack(await client.receive("orders"))
            cluster.groups[1].machine._state.sessions.clear()
            cluster.n1.delay[K.RECEIVE] = 0.5
            slow = asyncio.create_task(client.receive("orders"))
            await asyncio.sleep(0.1)
            cluster.n1.delay.clear()
            found = [await client.receive("orders") for _ in range(3)]
            found.append(await slow)
            assert sorted(message.body for (message,) in found) == [b"1", b"2", b"3", b"4"]

    run(scenario)


# --- Over ----------------------------------------------------------------------------------------


def test_a_closed_client_says_so_at_once():
    async def scenario(cluster):
        loop = asyncio.get_running_loop()
        cluster.create_queue("orders")
        client = cluster.client()
        async with client:
            await client.send("orders", b"x")
        begun = loop.time()
        for call in (client.send("orders", b"x"), client.receive("orders"), client.list_queues()):
            with pytest.raises(InvalidArgument, match="closed"):
                await call
        assert loop.time() == begun

    run(scenario)


def test_a_consumer_that_was_not_entered_says_so():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            with pytest.raises(InvalidArgument, match="async with"):
                await anext(client.consumer("orders"))

    run(scenario)


def test_a_reader_does_not_go_on_in_another_queue_of_that_name():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"old"] * 3)
            reader = client.reader("orders", start=0)
            assert (await anext(reader)).body == b"old"
            cluster.delete_queue("orders")
            cluster.create_queue("orders")
            await client.send_many("orders", [b"new"] * 9)
            assert [(await anext(reader)).body for _ in range(2)] == [b"old"] * 2, "read ahead"
            with pytest.raises(QueueNotFound):
                await anext(reader)

    run(scenario)


def test_what_is_settled_by_the_client_makes_room_in_its_consumer():
    async def scenario(cluster):
        loop = asyncio.get_running_loop()
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send_many("orders", [b"x"] * 100)
            begun = loop.time()
            async with client.consumer("orders", prefetch=10) as consumer:
                for position in range(100):
                    message = await anext(consumer)
                    if position % 3 == 0:
                        await client.ack(message)
                    elif position % 3 == 1:
                        await client.nack(message, reject=True)
                    else:
                        async with client.transaction() as transaction:
                            await transaction.ack(message)
            assert loop.time() - begun < 1

    run(scenario)


def test_flush_tells_what_could_not_be_sent_at_all(monkeypatch):
    """A message that fills its batch is sent in the same call, and may fail there."""

    async def scenario(cluster):
        cluster.create_queue("orders", compression="zstd")
        async with cluster.client() as client:
            producer = await client.producer("orders").open()
            await producer.submit(b"x" * 100_000)
            with pytest.raises(ExceptionGroup) as problem:
                await producer.flush()
            assert problem.value.subgroup(NotInstalled) is not None

    monkeypatch.setitem(__import__("sys").modules, "zstandard", None)
    run(scenario)


def test_redriving_no_message_redrives_none():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send("orders", b"x")
            await client.nack(await client.receive("orders"), reject=True)
            assert (await client.redrive("orders", offsets=[])).count == 0
            assert cluster.describe("orders")["dead"] == 1

    run(scenario)


def test_all_sends_follow_a_queue_that_was_made_anew():
    """Several batches are on their way when the first answer says that the old one is gone."""

    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send("orders", b"old")
            cluster.delete_queue("orders")
            cluster.create_queue("orders")
            cluster.n1.delay[K.PUBLISH] = 0.01
            await asyncio.gather(*(client.send_many("orders", [b"new"] * 9) for _ in range(5)))
            assert cluster.bodies("orders") == [b"new"] * 45

    run(scenario)
