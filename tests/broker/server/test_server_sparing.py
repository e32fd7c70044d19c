"""A consumer that is away for longer than `retain_seconds` misses nothing, and a log that is only read shrinks."""

import asyncio
from contextlib import suppress

import pytest
from support.backup_world import drain
from support.server_moves import move
from support.server_world import ServerCluster

from raftq.base.wire import operations as ops
from raftq.errors import InvalidArgument, QueueNotEmpty

KEYS = [b"%d" % number for number in range(40)]
AWAY_SECONDS = 60


def carry_out(scenario, *names, **config):
    with ServerCluster(*names or ["n1"], groups=3, **config) as world:
        world.carry_out(scenario, seconds=3_600)
        assert world.failures == []


async def readable(client):
    async with client.reader("q", follow=False) as reader:
        return [message.body async for message in reader]


async def why(client):
    reply = await client._call(ops.WHY(name="q", subscription="default"))
    return {each["code"]: each["facts"] for each in reply["reasons"]}


async def depth(client, subscription="default"):
    return (await client.describe_queue("q")).subscriptions[subscription].depth


async def ask_by_receive(client):
    assert await client.receive("q") == []


async def ask_one_group(client):
    await client.send("q", b"first")
    await client.ack(await client.receive("q", wait=5))


async def ask_by_lease(client):
    assert not await client.lease("q")


async def ask_by_consumer(client):
    async with client.consumer("q") as consumer:
        with suppress(TimeoutError):
            await asyncio.wait_for(anext(consumer), 1)


@pytest.mark.parametrize("ask", [ask_by_receive, ask_one_group, ask_by_lease, ask_by_consumer])
@pytest.mark.parametrize("partitions", [1, 3])
def test_an_absent_consumer_gets_everything_also_from_added_partitions(ask, partitions):
    async def scenario(client):
        await client.create_queue("q", retain_seconds=3, partitions=partitions)
        await ask(client)
        await client.update_queue("q", partitions=6)
        await client.send_many("q", KEYS, keys=KEYS)
        await client.send("q", b"delayed", delay=AWAY_SECONDS - 10)
        await asyncio.sleep(AWAY_SECONDS)
        assert await readable(client) == []
        assert (await why(client))["beyond_retention"] == {"subscription": "default", "messages": 41}
        assert sorted(await drain(client, "q")) == sorted([*KEYS, b"delayed"])
        assert "beyond_retention" not in await why(client)

    carry_out(scenario)


@pytest.mark.parametrize("partitions", [1, 6])
def test_a_log_that_is_only_read_shrinks(partitions):
    async def scenario(client):
        await client.create_queue("q", retain_seconds=3, partitions=partitions)
        for _ in range(2):
            await client.send_many("q", KEYS, keys=KEYS)
            assert len(await readable(client)) == len(KEYS)
            await asyncio.sleep(AWAY_SECONDS)
            assert await depth(client) == 0
        assert "beyond_retention" not in await why(client)

    carry_out(scenario, "n1", "n2", "n3")


def test_retain_bytes_takes_only_what_exceeds_it_and_says_so():
    async def scenario(client):
        await client.create_queue("q", retain_seconds=3, retain_bytes=50_000, compression="none")
        await client.subscribe("q", "billing")
        for _ in range(3):
            await client.send("q", bytes(10_000))
        await asyncio.sleep(AWAY_SECONDS)
        assert (await depth(client, "billing"), "losing_messages" in await why(client)) == (3, False)
        for _ in range(3):
            await client.send("q", bytes(10_000))
        await asyncio.sleep(AWAY_SECONDS)
        assert await depth(client, "billing") == 4
        assert (await why(client))["losing_messages"] == {"subscription": "billing"}
        await client.ack(await client.receive("q", subscription="billing"))
        assert "losing_messages" not in await why(client)

    carry_out(scenario)


def test_messages_that_are_gone_do_not_count_against_a_spared_one():
    async def scenario(client):
        await client.create_queue("q", retain_seconds=3, retain_bytes=50_000, compression="none")
        await client.send("q", b"later", delay=600)
        for _ in range(10):
            await client.send("q", bytes(10_000))
            await client.ack(await client.receive("q", wait=1))
            await asyncio.sleep(30)
        await asyncio.sleep(400)
        assert await drain(client, "q") == [b"later"]

    carry_out(scenario)


def test_spared_messages_survive_moves_and_restarts_and_stay_within_retain_bytes():
    async def before(client):
        await client.create_queue("q", retain_seconds=3, audit_retention=0, compression="none")
        for number in range(5):
            await client.send("q", bytes([number]) * 10_000)
        await client.lease("q", visibility_timeout=2 * AWAY_SECONDS)
        await asyncio.sleep(AWAY_SECONDS)
        await move(client, "q")
        await asyncio.sleep(2 * AWAY_SECONDS)

    async def after(client):
        await client.update_queue("q", retain_bytes=35_000)
        await asyncio.sleep(AWAY_SECONDS)
        # The one that was in flight at the move counts as redriven.
        assert [body[0] for body in await drain(client, "q")] == [0, 2, 3, 4]

    with ServerCluster("n1", groups=3) as world:
        world.carry_out(before)
        world.kill("n1")
        world.start("n1")
        world.carry_out(after)


def test_a_log_without_a_subscription_moves():
    async def scenario(client):
        await client.create_queue("q", retain="log")
        await client.unsubscribe("q", "default")
        await client.send_many("q", KEYS)
        await move(client, "q")
        assert (await client.describe_queue("q")).subscriptions == {}
        assert await readable(client) == KEYS

    carry_out(scenario)


def test_a_trim_takes_spared_messages_only_by_force():
    async def scenario(client):
        await client.create_queue("q", retain_seconds=3)
        await ask_by_receive(client)
        await client.send_many("q", KEYS)
        await asyncio.sleep(AWAY_SECONDS)
        with pytest.raises(QueueNotEmpty, match="subscription 'default' is at offset 0"):
            await client.trim("q", before=10)
        await client.trim("q", before=10, force=True)
        assert await drain(client, "q") == KEYS[10:]

    carry_out(scenario)


def test_delete_key_ends_spared_messages():
    async def scenario(client):
        await client.create_queue("q", retain_seconds=3, index_keys=True)
        await client.subscribe("q", "billing")
        await ask_by_receive(client)
        await client.send_many("q", [b"secret", b"kept", b"secret"], keys=[b"a", b"b", b"a"])
        await asyncio.sleep(AWAY_SECONDS)
        in_flight = await client.receive("q")
        await client.delete_key("q", b"a")
        await client.nack(in_flight, delay=0)
        assert await drain(client, "q") == [b"kept"]
        got = await client.receive("q", subscription="billing", max_messages=10)
        assert [each.body for each in got] == [b"kept"]

    carry_out(scenario)


def test_before_the_level_rises_a_subscription_that_would_hold_messages_is_named():
    async def scenario(client):
        await client.create_queue("q", retain_seconds=3)
        await client.subscribe("q", "forgotten")
        await client.send_many("q", KEYS)
        await asyncio.sleep(AWAY_SECONDS)
        assert (await why(client))["losing_messages"] == {"subscription": "forgotten"}
        await client.unsubscribe("q", "forgotten")
        with pytest.raises(InvalidArgument, match="last subscription"):
            await client.unsubscribe("q", "default")

    carry_out(scenario, max_feature_level=9)


def test_a_log_works_without_a_subscription():
    async def scenario(client):
        await client.create_queue("q", retain_seconds=30, partitions=2, dedup_window=40)
        await client.unsubscribe("q", "default")
        for _ in range(2):
            await client.send_many("q", KEYS, keys=KEYS, dedup_id=[each.decode() for each in KEYS])
        assert sorted(await readable(client)) == sorted(KEYS)
        assert (await client.describe_queue("q")).subscriptions == {}
        assert (await why(client))["log"]["retained_messages"] == 2 * len(KEYS)
        assert (await client.queue_stats("q"))[0].publish_rate > 0
        await asyncio.sleep(AWAY_SECONDS)
        assert await readable(client) == []
        await client.send_many("q", KEYS, keys=KEYS)
        await client.subscribe("q", "default")
        assert sorted(await drain(client, "q")) == sorted(KEYS)

    carry_out(scenario)


def test_a_log_without_a_subscription_grows_and_gets_one_when_it_ends():
    async def scenario(client):
        await client.create_queue("q", retain="log", partitions=2)
        await client.unsubscribe("q", "default")
        await client.update_queue("q", partitions=4)
        assert (await client.describe_queue("q")).subscriptions == {}
        await client.update_queue("q", retain="until_settled")
        await client.send_many("q", KEYS, keys=KEYS)
        assert sorted(await drain(client, "q")) == sorted(KEYS)

    carry_out(scenario)
