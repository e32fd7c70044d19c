"""Every capability of a queue from the client library through three nodes and back, in virtual time."""

import asyncio
import contextlib
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
from support.server_world import SECOND, ServerCluster

from raftq.errors import OffsetOutOfRange, StaleReceipt
from raftq.log.host.tuning import Tuning


@pytest.fixture(scope="module")
def world():
    with ServerCluster(tuning=Tuning(expire_us=500_000)) as world:
        yield world
        assert world.failures == []


@pytest.fixture
def run(world):
    return world.carry_out


async def take(client, queue, count, **options):
    """Receive and acknowledge so many; their bodies, in the order in which they came."""
    bodies = []
    while len(bodies) < count:
        messages = await client.receive(queue, max_messages=count - len(bodies), wait=60.0, **options)
        assert messages, f"only {bodies} came"
        await client.ack(messages)
        bodies += [message.body for message in messages]
    return bodies


def test_later_is_never_early_and_hardly_late(run, world):
    """Some brokers cannot deliver a message later, or at a given time."""

    async def scenario(client):
        loop = asyncio.get_running_loop()
        await client.create_queue("later")
        begun = loop.time()
        moment = datetime.fromtimestamp(world.client_environment.clock.wall() / SECOND, UTC) + timedelta(seconds=4)
        await client.send("later", b"at", deliver_at=moment)
        await client.send_many("later", [b"2", b"6", b"0"], delay=[2.0, 6.0, None])
        for body, seconds in ((b"0", 0), (b"2", 2), (b"at", 4), (b"6", 6)):
            assert await take(client, "later", 1) == [body]
            assert seconds - 0.1 * (body == b"at") <= loop.time() - begun < seconds + 0.3

    run(scenario)


def test_delayed_messages_survive_a_failover_and_can_be_cancelled(run, world):
    async def scenario(client):
        await client.create_queue("reminders", partitions=2)
        receipts = await client.send_many("reminders", [b"%d" % n for n in range(6)], delay=20.0)
        more = await client.send("reminders", b"more", delay=20.0)
        leader = (await client.describe_queue("reminders")).partitions[0].leader
        world.kill(leader)
        assert await client.cancel("reminders", [*receipts[:3], more]) == 4
        assert await client.receive("reminders", wait=10.0) == []
        assert sorted(await take(client, "reminders", 3)) == [b"3", b"4", b"5"]
        described = await client.describe_queue("reminders")
        assert (described.depth, described.counts.discarded) == (0, 4)
        killed.append(leader)

    killed = []
    run(scenario)
    world.start(*killed)


def test_a_delay_may_be_longer_than_the_visibility_timeout(run):
    """Some brokers redeliver a scheduled task repeatedly before it is due."""

    async def scenario(client):
        await client.create_queue("someday", visibility_timeout=1.0)
        await client.send("someday", b"x", delay=60.0)
        async with client.consumer("someday") as consumer:
            message = await anext(consumer)
            assert message.delivery_count == 1
            await message.ack()
        assert (await client.describe_queue("someday")).counts.settled == 1

    run(scenario)


def test_delayed_messages_arrive_once_and_on_time_across_a_failover(run, world):
    """With some brokers delayed messages come late, come twice, or hold up the others."""

    async def scenario(client):
        await client.create_queue("mixed", visibility_timeout=60.0)
        loop = asyncio.get_running_loop()
        delays = [number * 7 % 50 / 10 for number in range(200)]
        begun = loop.time()
        await client.send_many("mixed", [b"%g" % delay for delay in delays], delay=delays)
        late = []
        async with client.consumer("mixed") as consumer:
            for number in range(200):
                if number == 100:
                    killed.append((await client.describe_queue("mixed")).partitions[0].leader)
                    world.kill(killed[0])
                message = await anext(consumer)
                late.append(loop.time() - begun - float(message.body))
                assert message.delivery_count == 1
                await message.ack()
            await consumer.flush()
        assert (await client.describe_queue("mixed")).depth == 0
        assert min(late) > -0.1
        assert sorted(late)[150] < 0.3
        assert max(late) < 1.5

    killed = []
    run(scenario)
    world.start(*killed)


def test_messages_expire_after_their_ttl(run):
    async def scenario(client):
        await client.create_queue("news", message_ttl=5.0)
        await client.create_queue("ticks", on_expiry="discard")
        await client.send_many("news", [b"old", b"older"], ttl=[60.0, 2.0])
        await client.send("ticks", b"tick", ttl=2.0)
        await asyncio.sleep(3)
        assert [letter.body for letter in await client.dead_letters("news")] == [b"older"]
        await asyncio.sleep(3)
        letters = await client.dead_letters("news", reason="expired")
        assert [(letter.body, letter.reason) for letter in letters] == [
            (b"old", "expired"), (b"older", "expired"),
        ]  # fmt: skip
        assert await client.dead_letters("news", reason="rejected") == []
        assert (await client.redrive("news", reason="expired")).by_reason == {"expired": 2}
        assert await take(client, "news", 2) == [b"old", b"older"]
        assert (await client.describe_queue("ticks")).counts.discarded == 1

    run(scenario)


def test_high_priority_comes_first_without_starving_low_priority(run):
    async def scenario(client):
        await client.create_queue("urgent", priorities=3)
        await client.send_many("urgent", [b"low"] * 40, priority=0)
        await client.send_many("urgent", [b"high"] * 40, priority=2)
        first = [(await take(client, "urgent", 1))[0] for _ in range(40)]
        assert first[0] == b"high"
        assert 30 <= first.count(b"high") < 40

    run(scenario)


def test_a_delivery_in_priority_order_may_span_several_batches(run):
    """The urgent one lies in the second batch, and what comes after it in both."""

    async def scenario(client):
        await client.create_queue("urgent-first", priorities=2)
        await client.send_many("urgent-first", [b"a", b"b"])
        await client.send_many("urgent-first", [b"c", b"urgent"], priority=[0, 1])
        messages = await client.receive("urgent-first", max_messages=10, wait=60.0)
        assert [message.body for message in messages] == [b"urgent", b"a", b"b", b"c"]

    run(scenario)


def test_an_id_is_stored_once_across_senders(run):
    """Some brokers drop a duplicate without telling its sender."""

    async def scenario(client):
        await client.create_queue("payments", partitions=4, dedup_window=30.0)
        first = await client.send_many("payments", [b"a", b"b"], dedup_id=["1", "2"])
        again = await client.send_many("payments", [b"b", b"c"], dedup_id=["2", "3"])
        assert again[0][:2] == first[1][:2]
        assert [receipt.duplicate for receipt in again] == [True, False]
        assert sorted(await take(client, "payments", 3)) == [b"a", b"b", b"c"]
        assert (await client.send("payments", b"a", dedup_id="1")).duplicate
        await asyncio.sleep(31)
        assert not (await client.send("payments", b"a", dedup_id="1")).duplicate

    run(scenario)


def test_a_key_keeps_its_order_also_through_failures(run):
    """Ten consumers, a third of all messages fails at first: each key is handled in its order, one at a time."""

    async def scenario(client):
        await client.create_queue("accounts", partitions=2, ordering="key", delivery_limit=0)
        numbers = range(60)
        keys = [b"%d" % (number % 6) for number in numbers]
        await client.send_many("accounts", [b"%d" % number for number in numbers], keys=keys)
        done, busy = defaultdict(list), set()

        async def work(consumer):
            async for message in consumer:
                assert message.key not in busy
                busy.add(message.key)
                await asyncio.sleep(0.01)
                busy.remove(message.key)
                if message.delivery_count == 1 and int(message.body) % 3 == 0:
                    await message.nack()
                    continue
                done[message.key].append(int(message.body))
                await message.ack()

        async with client.consumer("accounts", prefetch=1) as consumer:
            loop = asyncio.get_running_loop()
            workers = [loop.create_task(work(consumer)) for _ in range(2)]
            for _ in range(600):
                if sum(map(len, done.values())) == 60:
                    break
                await asyncio.sleep(0.1)
        await asyncio.gather(*workers)
        assert {key: list(numbers)[int(key) :: 6] for key in set(keys)} == done

    run(scenario)


def test_a_waiting_receive_gets_the_next_message_of_a_key_right_after_the_ack(run):
    async def scenario(client):
        await client.create_queue("turns", ordering="key")
        await client.send_many("turns", [b"1", b"2"], keys=b"k")
        loop = asyncio.get_running_loop()
        [first] = await client.receive("turns")
        waiting = loop.create_task(client.receive("turns", wait=15.0))
        await asyncio.sleep(1)
        await first.ack()
        async with asyncio.timeout(0.1):
            [second] = await waiting
        assert second.body == b"2"

    run(scenario)


KINDS = {
    "arrival": {"backoff": 0.05},
    "key": {"ordering": "key"},
    "key and levels": {"ordering": "key", "priorities": 3, "backoff": 0.05},
    "levels": {"priorities": 3},
    "time": {"ordering": "timestamp", "reorder_window": 0.2},
    "small": {"ordering": "key", "max_messages": 20},
    "log": {"retain": "log", "priorities": 2},
}


@pytest.mark.parametrize("kind", KINDS)
def test_several_consumers_empty_any_queue_without_a_pause(run, kind):
    """Consumers of some brokers receive nothing although messages are there.

    Here a fifth of all messages fails, each consumer has another prefetch, and nobody meets an error.
    """

    async def scenario(client):
        name = f"busy-{kind.replace(' ', '-')}"
        await client.create_queue(name, partitions=2, delivery_limit=None, **KINDS[kind])
        random, loop = Random(kind), asyncio.get_running_loop()
        done, last, longest = set(), loop.time(), 0.0

        async def work(consumer):
            nonlocal last, longest
            async for message in consumer:
                # What failed may wait before it comes again, and near the end nothing else is left.
                rest = 2 ** (message.delivery_count - 2) * KINDS[kind].get("backoff", 0.0)
                longest, last = max(longest, loop.time() - last - rest), loop.time()
                if random.random() < 0.2:
                    await message.nack(delay=random.choice([0, 0.05]))
                else:
                    await message.ack()
                    done.add((message.partition, message.offset))

        async with contextlib.AsyncExitStack() as stack:
            workers = []
            for prefetch in (1, 3, 20, 1_000):
                consumer = client.consumer(name, prefetch=prefetch)
                await stack.enter_async_context(consumer)
                workers.append(loop.create_task(work(consumer)))
            for _ in range(10):
                keys = [b"%d" % random.randrange(6) for _ in range(20)]
                urgent = [random.randrange(2) if "priorities" in KINDS[kind] else 0 for _ in keys]
                await client.send_many(name, [b"x"] * 20, keys=keys, priority=urgent)
            for _ in range(300):
                if len(done) == 200:
                    break
                await asyncio.sleep(0.1)
        await asyncio.gather(*workers)
        assert len(done) == 200
        assert longest < 0.5

    run(scenario, seconds=60)


def test_producers_times_make_the_order(run):
    async def scenario(client):
        await client.create_queue("readings", ordering="timestamp", reorder_window=2.0)
        now = client._outside.clock.wall() / SECOND
        for seconds in (0.3, 0.1, 0.2):
            await client.send("readings", b"%.1f" % seconds, timestamp=now + seconds)
        await client.send("readings", b"overdue", timestamp=now - 60)
        assert await take(client, "readings", 4) == [b"overdue", b"0.1", b"0.2", b"0.3"]
        await client.send("readings", b"late", timestamp=now - 60)
        [letter] = await client.dead_letters("readings", reason="late")
        assert letter.body == b"late"

    run(scenario)


def test_a_full_queue_may_let_the_oldest_go(run):
    async def scenario(client):
        await client.create_queue("latest", max_messages=3, overflow="drop_oldest")
        await client.create_queue("kept", max_messages=3, overflow="dead_letter")
        for queue in ("latest", "kept"):
            for number in range(5):
                await client.send(queue, b"%d" % number)
            assert await take(client, queue, 3) == [b"2", b"3", b"4"]
        assert (await client.describe_queue("latest")).counts.discarded == 2
        letters = await client.dead_letters("kept", reason="overflow")
        assert [letter.body for letter in letters] == [b"0", b"1"]

    run(scenario)


def test_dead_letters_of_every_reason_reach_the_dead_letter_queue(run):
    async def scenario(client):
        await client.create_queue("graveyard")
        options = {"max_messages": 1, "overflow": "dead_letter", "message_ttl": 5.0}
        await client.create_queue("mortal", dead_letter_queue="graveyard", **options)
        for body in (b"overflow", b"rejected"):
            await client.send("mortal", body, key=b"k", timestamp=7.5)
        [message] = await client.receive("mortal")
        await message.nack(reject=True, reason="no use")
        await client.send("mortal", b"expired", key=b"k", timestamp=7.5)
        for reason in ("overflow", "rejected", "expired"):
            [letter] = await client.receive("graveyard", wait=60.0)
            assert (letter.key, letter.timestamp) == (b"k", 7.5)
            assert letter.headers["raftq-dead-reason"] == reason == letter.body.decode()
            await letter.ack()
        await asyncio.sleep(1)
        described = await client.describe_queue("mortal")
        assert (described.dead, described.partitions[0].not_forwarded) == (0, {})
        await client.delete_queue("mortal")  # Nothing is left in it.

    run(scenario)


def test_failures_are_tried_again_later_and_later(run):
    async def scenario(client):
        await client.create_queue("flaky", backoff=1.0, delivery_limit=4)
        await client.send("flaky", b"x")
        loop = asyncio.get_running_loop()
        pauses = []
        for _ in range(4):
            begun = loop.time()
            [message] = await client.receive("flaky", wait=60.0)
            pauses.append(loop.time() - begun)
            await message.nack()
        assert pauses[1] < pauses[2] < pauses[3]
        assert (await client.dead_letters("flaky"))[0].delivery_count == 4

    run(scenario)


def test_a_queue_and_a_log_are_the_same_thing_seen_two_ways(run):
    """Some systems have queues, some have logs to replay, and few have both with a good client for Python.

    Here workers settle, an analyst subscribes to last night, an auditor reads on from a cursor: one log.
    """

    async def scenario(client):
        await client.create_queue("events", retain="log")
        bodies = [b"%d" % number for number in range(6)]
        for body in bodies[:3]:
            await client.send("events", body)
        await asyncio.sleep(5)
        moment = client._outside.clock.wall() / SECOND - 2
        for body in bodies[3:]:
            await client.send("events", body)

        assert await take(client, "events", 6) == bodies
        await client.subscribe("events", "analyst", start=moment)
        await client.subscribe("events", "newcomer", start="latest")
        await client.subscribe("events", "replay", start=1, expires_after=30.0)
        assert await take(client, "events", 3, subscription="analyst") == bodies[3:]
        assert await take(client, "events", 5, subscription="replay") == bodies[1:]
        described = await client.describe_queue("events")
        assert sorted(described.subscriptions) == ["analyst", "default", "newcomer", "replay"]
        assert described.subscriptions["analyst"].settled == 3

        reader = client.reader("events", cursor="audit", follow=False)
        assert [(await anext(reader)).body for _ in range(4)] == bodies[:4]
        await reader.commit()
        rest = client.reader("events", cursor="audit", follow=False)
        assert [message.body async for message in rest] == bodies[4:]
        late = client.reader("events", start=moment, follow=False)
        assert [message.body async for message in late] == bodies[3:]

        await client.send("events", b"new")
        assert await take(client, "events", 1, subscription="newcomer") == [b"new"]
        await asyncio.sleep(39)  # The leaders are rebalanced meanwhile, which adds a quarter.
        assert "replay" not in (await client.describe_queue("events")).subscriptions
        await client.unsubscribe("events", "analyst", force=True)
        assert sorted((await client.describe_queue("events")).subscriptions) == [
            "default", "newcomer",
        ]  # fmt: skip

    run(scenario)


def test_a_cursor_outlives_leaders_and_holds_nothing_back(run, world):
    async def scenario(client):
        await client.create_queue("short", retain_seconds=5)
        await client.send_many("short", [b"x"] * 5)
        reader = client.reader("short", cursor="audit")
        await anext(reader)
        await reader.commit()
        killed.append((await client.describe_queue("short")).partitions[0].leader)
        world.kill(killed[0])
        assert await client.cursors("short") == {"audit": {0: 1}}
        await asyncio.sleep(10)
        await client.send("short", b"later")
        again = client.reader("short", cursor="audit", follow=False)
        with pytest.raises(OffsetOutOfRange, match="offsets 1 to 4"):
            await anext(again)
        assert [message.body async for message in again] == [b"later"]

    killed = []
    run(scenario)
    world.start(*killed)


def test_a_slow_handler_is_told_that_it_was_too_slow(run):
    async def scenario(client):
        await client.create_queue("slow", visibility_timeout=2.0)
        await client.send_many("slow", [b"a", b"b"])
        async with client.consumer("slow", max_handling_time=3.0) as consumer:
            slow = await anext(consumer)
            await (await anext(consumer)).ack()
            await asyncio.sleep(6)
            assert [message.body for message in await client.receive("slow", wait=1.0)] == [b"a"]
            await slow.ack()
            with pytest.raises(StaleReceipt):
                await consumer.flush()

    run(scenario)
