"""Pauses, delivery limits and fair queues as clients see them, on simulated nodes."""

import asyncio

import pytest
from support.default_retries import RETRY_OPTIONS
from support.server_world import ServerCluster

import raftq
from raftq.broker.server.admin import fair_keys, queue_operations

STILL_SECONDS = 7
"""The rates that `why` reads are 0 again after this long."""


@pytest.fixture(scope="module")
def world():
    with ServerCluster(groups=2) as world:
        yield world
        assert world.failures == []


async def take(client, name, count):
    messages = []
    while len(messages) < count:
        messages += await client.receive(name, max_messages=count - len(messages), wait=1)
    return messages


async def codes(client, name):
    return [each.code for each in await client.why(name)]


async def held_by(client, name):
    return (await client.queue_stats(name))[0].subscriptions["default"].held_by


def test_a_pause_holds_in_every_partition_and_survives_a_declaration(world):
    async def scenario(client):
        await client.create_queue("paused", partitions=4)
        await client.send_many("paused", [b"x"] * 20, keys=[b"%d" % n for n in range(20)])
        [held] = await take(client, "paused", 1)
        for _ in range(2):
            assert (await client.pause_queue("paused")).options == RETRY_OPTIONS | {"partitions": 4, "paused": True}
            assert await client.receive("paused", max_messages=100) == []
        assert (await client.create_queue("paused", partitions=4)).options["paused"]
        with pytest.raises(raftq.QueueExists, match="differs in partitions;"):
            await client.create_queue("paused")
        await client.send("paused", b"x")
        await held.ack()
        assert await client.receive("paused", wait=2) == []
        [reason] = await client.why("paused")
        assert (reason.code, reason.facts["ready"], reason.facts["oldest"]["waits_for"]) == ("paused", 20, "paused")
        assert "raftq queue resume paused" in reason.text
        assert await held_by(client, "paused") == "paused"

        waiting = asyncio.create_task(client.receive("paused", wait=20))
        await asyncio.sleep(1)
        for _ in range(2):
            await client.resume_queue("paused")
        assert await waiting
        assert "paused" not in (await client.create_queue("paused", partitions=4, paused=True)).config

    world.carry_out(scenario)


def test_a_pause_does_not_wait_behind_concurrent_updates(world):
    async def scenario(client):
        await client.create_queue("contended")
        updates = [asyncio.create_task(client.update_labels("contended", {f"n{n}": "x"})) for n in range(5)]
        await asyncio.sleep(0)
        began = asyncio.get_running_loop().time()
        await client.pause_queue("contended")
        assert asyncio.get_running_loop().time() - began < 0.5
        await asyncio.gather(*updates)
        options = (await client.get_queue("contended")).options
        assert (options["paused"], len(options["labels"])) == (True, 5)

    world.carry_out(scenario)


def test_rates_come_back_per_second_and_declare_the_same_queue(world):
    async def scenario(client):
        cases = {"600/m": 10, "30/m": 0.5, 2.5: 2.5, "1/d": 1 / 86_400, "10/7s": 10 / 7}
        for number, (given, expected) in enumerate(cases.items()):
            name = f"rate{number}"
            await client.create_queue(name, delivery_rate=given, delivery_rate_per_key=given)
            options = (await client.describe_queue(name)).options
            assert options == RETRY_OPTIONS | {"delivery_rate": expected, "delivery_rate_per_key": expected}
            await client.create_queue(name, **options)

    world.carry_out(scenario)


@pytest.mark.parametrize(
    ("option", "value", "shown"),
    [
        ("max_in_flight", 1, "1"),
        ("max_in_flight_per_key", 1, "1"),
        ("delivery_rate", "1/h", "1/h"),
        ("delivery_rate_per_key", "24/d", "1/h"),
    ],
)
def test_why_names_the_limit_and_blames_no_consumer(world, option, value, shown):
    async def scenario(client):
        await client.create_queue(option, **{option: value})
        await client.send_many(option, [b"x"] * 3, keys=b"a")
        assert await held_by(client, option) is None
        await take(client, option, 1)
        await asyncio.sleep(STILL_SECONDS)
        limit, in_flight = await client.why(option)
        assert (limit.code, in_flight.code, limit.facts["ready"]) == (option, "in_flight", 2)
        assert f"{option}={shown} is reached" in limit.text
        assert await held_by(client, option) == option
        if option.endswith("_per_key"):  # Another key could be delivered, so consumers matter.
            await client.send(option, b"x", key=b"b")
            assert (await codes(client, option))[:2] == [option, "no_credit"]

    world.carry_out(scenario)


def test_why_says_that_one_share_is_used_up(world):
    async def scenario(client):
        await client.create_queue("shares", partitions=4, max_in_flight=8)
        receipts = await client.send_many("shares", [b"x"] * 9, keys=b"a")
        await take(client, "shares", 2)
        await asyncio.sleep(STILL_SECONDS)
        limit, _ = await client.why("shares")
        partition = receipts[0].partition
        assert limit.facts == {"limit": 8, "ready": 7, "partitions": [partition], "oldest": limit.facts["oldest"]}
        assert f"the share of partition {partition} is used up" in limit.text

    world.carry_out(scenario)


def test_a_rate_is_not_blamed_once_its_bucket_has_refilled(world):
    async def scenario(client):
        await client.create_queue("refilled", delivery_rate=10)
        await client.send_many("refilled", [b"x"] * 50)
        await client.ack(await take(client, "refilled", 8))
        await asyncio.sleep(STILL_SECONDS)
        assert "delivery_rate" not in await codes(client, "refilled")
        assert await held_by(client, "refilled") is None

    world.carry_out(scenario)


def test_why_asks_for_no_more_consumers_at_the_rate(world):
    async def scenario(client):
        await client.create_queue("growing", delivery_rate=2)
        for _ in range(15):
            await client.send_many("growing", [b"x"] * 10)
            await client.ack(await take(client, "growing", 2))
        limit, moving = await client.why("growing")
        assert "delivery_rate=2/s" in limit.text
        assert moving.text.endswith("growing, because delivery_rate allows no more")

    world.carry_out(scenario)


def test_the_largest_keys_are_merged_over_partitions(world, monkeypatch):
    async def scenario(client):
        await client.create_queue("keys", partitions=4)
        await client.send_many("keys", [b"x"] * 8, keys=[b"%d" % n for n in range(8)])
        assert await client.largest_keys("keys") == []
        await client.update_queue("keys", fair=True)
        await client.send_many("keys", [b"x"] * 26, keys=[b"\xff", b"b"] * 3 + [b"a"] * 20)
        await client.send("keys", b"x", key=b"\xff")
        found = await client.largest_keys("keys", limit=3)
        assert [(each.key, each.ready) for each in found] == [(b"a", 20), (None, 8), (b"\xff", 4)]
        assert [bool(each.key_hash) for each in found] == [True, False, True]
        monkeypatch.setattr(fair_keys, "_READ_BYTES_MAX", 0)
        assert await client.largest_keys("keys", limit=1) == [raftq.KeyBacklog(None, found[0].key_hash, 20, 0)]
        for wrong in ({"subscription": "none"}, {"limit": 0}, {"limit": 101}):
            with pytest.raises(raftq.InvalidArgument):
                await client.largest_keys("keys", **wrong)

    world.carry_out(scenario)


def test_only_deliveries_and_retries_keep_an_ordered_queue_from_becoming_fair(world, monkeypatch):
    for module in (fair_keys, queue_operations):
        monkeypatch.setattr(module, "MAX_ADOPTED_MESSAGES", 10)

    async def scenario(client):
        await client.create_queue("ordered", ordering="key")
        await client.send_many("ordered", [b"x"] * 100, keys=[b"%d" % n for n in range(100)])
        await client.send_many("ordered", [b"x"] * 100, keys=b"later", delay=3600)
        messages = await take(client, "ordered", 11)
        await client.nack(messages[:4], delay=3600)
        await client.nack(messages[4:8])
        for option in ("fair", "max_in_flight_per_key", "delivery_rate_per_key"):
            with pytest.raises(raftq.InvalidArgument, match="in flight or to be retried"):
                await client.update_queue("ordered", **{option: option == "fair" or 5})
        await client.update_queue("ordered", max_in_flight=50, paused=True)
        await messages[-1].ack()
        assert (await client.update_queue("ordered", fair=True)).options["fair"]

    world.carry_out(scenario)
