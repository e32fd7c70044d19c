"""Receivers pass over the letters of other subscriptions in bulk, in a simulated cluster."""

import asyncio
import random
from collections import Counter

import pytest
from gateway_world import run

from raftq.base.batch.returned import marker_for
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.broker.queue.consuming import preview
from raftq.broker.queue.snapshots import encoding
from raftq.broker.server.dead_letters.foreign_runs import ForeignMessageScan

TIME_US = 1_800_000_005_123_457
FOR_MAIL = {RETURNED_HEADER: marker_for("mail", queue="q", time_us=TIME_US)}
ORDERINGS = {
    "plain": {},
    "compressed": {"compression": "zstd"},
    "standard": {"semantics": "sqs", "delivery_limit": 1},
    "fifo": {"semantics": "sqs", "ordering": "key"},
    "key": {"ordering": "key"},
    "key and priorities": {"ordering": "key", "priorities": 3},
    "priorities": {"priorities": 3},
    "fair": {"fair": True},
    "timestamp": {"ordering": "timestamp", "reorder_window": 0.2},
}


async def fill(client, count, own, **options):
    """Each body is its position. Returns the index of the last log entry."""
    await client.create_queue("q", **options)
    await client.subscribe("q", "mail")
    choose = random.Random(1)
    receipts = await client.send_many(
        "q",
        [b"%d" % number for number in range(count)],
        keys=[b"%d" % choose.randrange(40) for _ in range(count)],
        headers=[None if number in own else FOR_MAIL for number in range(count)],
        priority=[choose.randrange(options.get("priorities", 1)) for _ in range(count)],
        timestamp=TIME_US / 1e6,
    )
    await asyncio.sleep(6 if "reorder_window" in options else 1)
    return receipts[-1].index


async def by_receive(client, seen):
    while messages := await client.receive("q", max_messages=1, wait=1):
        seen += messages
        await client.ack(messages)


async def by_lease(client, seen):
    while leases := await client.lease("q", wait=1):
        seen += [each.message for each in leases]
        await client.ack_leases("q", [each.handle for each in leases])


async def by_consumer(client, seen):
    async with client.consumer("q", prefetch=1) as consumer:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(consume(consumer, seen), 10)


async def consume(consumer, seen):
    async for message in consumer:
        seen.append(message)
        await message.ack()


async def check(client, seen, own, count):
    assert sorted((int(each.body), each.delivery_count) for each in seen) == [(n, 1) for n in own]
    counts = (await client.describe_queue("q")).subscriptions
    assert (counts["default"].settled, counts["mail"].ready) == (count, count)


@pytest.mark.parametrize("options", ORDERINGS.values(), ids=ORDERINGS)
def test_own_messages_among_letters_are_delivered_once_in_every_ordering(monkeypatch, options):
    length, is_unchanged = ForeignMessageScan.length, []

    def compared_length(self, most, **how):
        before = b"".join(encoding.capture(self._partition, 8).stream())
        found = length(self, most, **how)
        is_unchanged.append(b"".join(encoding.capture(self._partition, 8).stream()) == before)
        return found

    async def scenario(gateway):
        client, seen, own = gateway.admin, [], [300, 301, 999]
        before = await fill(client, 1000, own, **options)
        await by_lease(gateway.clients["worker"], seen)
        await check(client, seen, own, 1000)
        assert (await client.send("q", b"", key=b"k")).index - before < 120

    monkeypatch.setattr(ForeignMessageScan, "length", compared_length)
    run(scenario)
    assert set(is_unchanged) == {True}


@pytest.mark.parametrize("ordering", ["plain", "key"])
@pytest.mark.parametrize("partitions", [1, 3])
def test_competing_receivers_in_a_busy_group_take_no_surplus(ordering, partitions):
    async def scenario(gateway):
        client, seen, own = gateway.admin, [], [700, *range(1500, 1560)]
        await fill(client, 1560, own, partitions=partitions, **ORDERINGS[ordering])
        await client.create_queue("busy", partitions=partitions, colocate_with="q")

        async def keep_busy():
            for _ in range(60):
                await client.send("busy", b"")

        receivers = [each(client, seen) for each in (by_receive, by_lease, by_consumer) * 2]
        await asyncio.gather(keep_busy(), keep_busy(), *receivers)
        await check(client, seen, own, 1560)
        for key in {each.key for each in seen} if ordering == "key" else ():
            offsets = [each.offset for each in seen if each.key == key]
            assert offsets == sorted(offsets)

    run(scenario, nodes=3)


@pytest.mark.parametrize("receive", [by_receive, by_consumer])
def test_a_grant_on_the_subscription_is_enough(receive):
    async def scenario(gateway):
        client, seen = gateway.admin, []
        await client.grant("sender", ["receive"], queues="q~default")
        before = await fill(client, 1000, [999])
        await receive(gateway.clients["sender"], seen)
        await check(client, seen, [999], 1000)
        assert (await client.send("q", b"")).index - before < 50

    run(scenario)


@pytest.mark.parametrize("options", ORDERINGS.values(), ids=ORDERINGS)
def test_previews_are_exact_among_retries_and_held_messages(options):
    """The simulator also compares the leader, which previews, with its followers."""

    async def scenario(gateway):
        client, choose = gateway.admin, random.Random(2)
        own = choose.sample(range(500), 12)
        await fill(client, 500, own, **options | {"delivery_limit": None})
        deliveries, held = Counter(), []
        while (found := await client.receive("q", max_messages=1, wait=1)) or held:
            for each in found:
                deliveries[int(each.body)] += 1
                assert each.delivery_count == deliveries[int(each.body)]
            held += found
            if not found or choose.random() < 0.7:
                message = held.pop(choose.randrange(len(held)))
                await choose.choice([message.ack, message.nack])()
        assert sorted(deliveries) == sorted(own)

    run(scenario, nodes=3)


@pytest.mark.parametrize("addressee", ["default", "deleted"])
def test_the_leader_leaves_a_letter_that_no_other_subscription_gets(addressee):
    async def scenario(gateway):
        client, seen = gateway.admin, []
        await fill(client, 30, [])
        marker = marker_for(addressee, queue="q", time_us=TIME_US)
        await client.send("q", b"30", headers={RETURNED_HEADER: marker}, timestamp=TIME_US / 1e6)
        await by_receive(client, seen)
        await check(client, seen, [30], 31)

    run(scenario)


def test_a_wrong_preview_neither_loses_nor_fails_a_message(monkeypatch):
    length = ForeignMessageScan.length

    def too_long(self, most, **options):
        found = length(self, most, **options)
        return found and found + 2

    async def scenario(gateway):
        client, seen = gateway.admin, []
        await fill(client, 100, [50, 51, 52], ordering="key", delivery_limit=1)
        await by_receive(client, seen)
        assert [(int(each.body), each.delivery_count) for each in seen] == [(50, 2), (51, 2), (52, 1)]

    monkeypatch.setattr(ForeignMessageScan, "length", too_long)
    run(scenario)


@pytest.mark.parametrize("ordering", ["fifo", "key and priorities", "priorities", "fair"])
def test_a_backlog_that_is_too_deep_to_copy_is_passed_in_bulk_too(monkeypatch, ordering):
    async def scenario(gateway):
        client, seen, own = gateway.admin, [], [300, 301, 340, 1998, 1999]
        before = await fill(client, 2000, own, delivery_limit=1, **ORDERINGS[ordering])
        await by_receive(client, seen)
        assert sorted((each.offset, each.failures) for each in seen) == [(n, 0) for n in own]
        assert (await client.describe_queue("q")).settled == 2000
        # One by one takes 4,000 entries, and deliveries that never grow take 1,000. A fair queue requeues an own
        # message behind the other keys, where it can cut the passing short again in every round of the keys.
        entries_max = 2000 if ordering == "fair" else 700
        assert (await client.send("q", b"", key=b"k")).index - before < entries_max

    monkeypatch.setattr(preview, "COPY_COST_MAX", -1)
    run(scenario)


@pytest.mark.parametrize("ordering", ["fifo", "key and priorities", "fair"])
def test_requeued_messages_keep_the_order_of_their_key(monkeypatch, ordering):
    async def scenario(gateway):
        client, seen = gateway.admin, []
        own = sorted(random.Random(2).sample(range(400), 60))
        options = {**ORDERINGS[ordering], "ordering": "key", "delivery_limit": 1}
        await fill(client, 400, own, **options)
        await asyncio.gather(by_receive(client, seen), by_lease(client, seen))
        assert sorted(each.offset for each in seen) == own
        assert any(each.delivery_count > 1 for each in seen)
        for key in {each.key for each in seen}:
            offsets = [each.offset for each in seen if each.key == key]
            assert offsets == sorted(offsets)

    monkeypatch.setattr(preview, "COPY_COST_MAX", -1)
    run(scenario)


def test_a_pass_that_never_settles_its_delivery_fails_no_message(monkeypatch):
    async def hang(_self, _offsets):
        monkeypatch.undo()
        await asyncio.sleep(12)

    async def scenario(gateway):
        client, seen = gateway.admin, []
        await fill(client, 6, [4, 5], ordering="key", delivery_limit=1)
        await client.receive("q", max_messages=1)
        await asyncio.sleep(15)
        await by_receive(client, seen)
        assert [(each.offset, each.delivery_count) for each in seen] == [(4, 2), (5, 2)]

    monkeypatch.setattr(preview, "COPY_COST_MAX", -1)
    monkeypatch.setattr(ForeignMessageScan, "read", hang)
    run(scenario)
