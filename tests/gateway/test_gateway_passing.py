"""Receivers do not get the letters that have returned to other subscriptions, in a simulated cluster."""

import asyncio
import random

import pytest
from gateway_world import run

from raftq.base.batch.returned import marker_for
from raftq.base.reserved_names import RETURNED_HEADER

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
    assert (counts["default"].depth, counts["mail"].ready) == (0, count)


@pytest.mark.parametrize("options", ORDERINGS.values(), ids=ORDERINGS)
def test_own_messages_among_letters_are_delivered_once_in_every_ordering(options):
    async def scenario(gateway):
        client, seen, own = gateway.admin, [], [300, 301, 999]
        before = await fill(client, 1000, own, **options)
        await by_lease(gateway.clients["worker"], seen)
        await check(client, seen, own, 1000)
        assert (await client.send("q", b"", key=b"k")).index - before < 120

    run(scenario)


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


@pytest.mark.parametrize(("addressee", "for_mail"), [("default", 30), ("deleted", 31)])
def test_a_letter_that_no_other_subscription_gets_is_delivered(addressee, for_mail):
    async def scenario(gateway):
        client, seen = gateway.admin, []
        await fill(client, 30, [])
        marker = marker_for(addressee, queue="q", time_us=TIME_US)
        await client.send("q", b"30", headers={RETURNED_HEADER: marker}, timestamp=TIME_US / 1e6)
        await by_receive(client, seen)
        await check(client, seen, [30], for_mail)

    run(scenario)
