"""Short uses of the public client. Each returns what its consumer sees, and asserts nothing about it.

They run in virtual time, so waiting is free. The cluster is new, and has one node and three groups.
"""

import asyncio
from contextlib import suppress

from support.server_moves import move

from raftq import Conflict, StaleReceipt

QUEUE = "orders"
SNAPSHOT_ENTRIES = 16
"""A node that a scenario restarts takes a snapshot after this many entries."""


async def take(client, most=100, *, wait=1, **options):
    return await client.receive(QUEUE, max_messages=most, wait=wait, **options)


def bodies(messages):
    return [each.body.decode() for each in messages]


async def drain(client, **options):
    """Acknowledge everything that can be received now, and return the bodies."""
    received = []
    while messages := await take(client, **options):
        received += bodies(messages)
        await client.ack(messages)
    return received


async def filter_with_a_leading_wildcard(client):
    await client.create_queue(QUEUE)
    await client.subscribe(QUEUE, "billing", filter={"type": "#.paid"})
    for kind in ("order.paid", "paid", "order.shipped"):
        await client.send(QUEUE, kind.encode(), headers={"type": kind})
    await drain(client)
    return await drain(client, subscription="billing")


async def nack_the_neighbour_of_an_expired_message(client):
    await client.create_queue(QUEUE, on_expiry="discard")
    await client.send(QUEUE, b"brief", ttl=5)
    await client.send(QUEUE, b"lasting", ttl=3_600)
    messages = await take(client)
    await asyncio.sleep(10)
    await client.nack(messages)
    return await drain(client)


async def fail_again_after_a_redrive(client):
    """Count the deliveries before the redrive and after it."""
    await client.create_queue(QUEUE, delivery_limit=3, backoff=None)
    await client.send(QUEUE, b"poison")
    before = await nack_until_dead(client)
    await client.redrive(QUEUE)
    return [before, await nack_until_dead(client)]


async def nack_until_dead(client):
    deliveries = 0
    while messages := await take(client):
        deliveries += 1
        await client.nack(messages, reason="the handler failed")
    return deliveries


async def time_out_four_times(client):
    await client.create_queue(QUEUE, delivery_limit=2, visibility_timeout=2)
    await client.send(QUEUE, b"hangs")
    received = []
    for _ in range(4):
        received += await take(client, wait=5)
    return len(received)


async def nack_with_a_delay_beyond_the_backoff(client):
    """Return what arrives in the first half of the delay, and what arrives later."""
    await client.create_queue(QUEUE, backoff=1)
    await client.send(QUEUE, b"later")
    await client.nack(await take(client), delay=20)
    return [await drain(client, wait=10), await drain(client, wait=15)]


async def retry_the_first_of_a_key_in_a_fair_queue(client):
    await client.create_queue(QUEUE, ordering="key", fair=True)
    await client.send_many(QUEUE, [b"first", b"second"], keys=b"account")
    await client.nack(await take(client, 1), delay=5)
    return await drain(client, wait=10)


async def receive_from_the_only_busy_key(client):
    """Count the messages of one key that a consumer holds at once."""
    await client.create_queue(QUEUE, max_in_flight_per_key=2)
    await client.send_many(QUEUE, [b"report"] * 3, keys=b"tenant")
    messages = await take(client)
    await client.ack(messages)
    await drain(client)
    return len(messages)


async def leave_a_retry_in_a_snapshot(client):
    await client.create_queue(QUEUE)
    await client.send(QUEUE, b"retried")
    await client.nack(await take(client), delay=40)
    for _ in range(SNAPSHOT_ENTRIES):
        await client.send(QUEUE, b"filler")
        await client.ack(await take(client))


async def wait_for_the_retry(client):
    await asyncio.sleep(45)
    await client.send(QUEUE, b"new")
    return await drain(client)


async def redrive_after_a_move(client):
    await client.create_queue(QUEUE)
    await client.send_many(QUEUE, [b"rejected", b"waiting"])
    await client.nack(await take(client, 1), reject=True)
    await move(client, QUEUE)
    await client.redrive(QUEUE)
    return await drain(client)


async def ack_out_of_order(client):
    """Return what comes back when only the middle of a delivery is acknowledged."""
    await client.create_queue(QUEUE, visibility_timeout=2, backoff=0)
    await client.send_many(QUEUE, [b"slow", b"done", b"last"])
    _, done, _ = await take(client)
    await client.ack(done)
    return await drain(client, wait=5)


async def cancel_too_late(client):
    await client.create_queue(QUEUE)
    due = await client.send(QUEUE, b"due", delay=1)
    scheduled = await client.send(QUEUE, b"scheduled", delay=10)
    await asyncio.sleep(3)
    await client.cancel(QUEUE, [due, scheduled])
    return await drain(client, wait=10)


async def overflow_by_exactly_one_message(client):
    await client.create_queue(QUEUE, max_bytes=3_000, overflow="drop_oldest")
    for letter in b"abcd":
        await client.send(QUEUE, bytes([letter]) * 1_000)
    return [body[0] for body in await drain(client)]


async def send_ten_that_match_a_filter(client):
    await client.create_queue(QUEUE)
    await client.subscribe(QUEUE, "billing", filter={"type": "paid"})
    for _ in range(10):
        await client.send(QUEUE, b"order", headers={"type": "paid"})
    return len(await drain(client, subscription="billing"))


async def receive_one_key_three_times(client):
    """Count the messages of one key that are in flight at once."""
    await client.create_queue(QUEUE, ordering="key")
    held = []
    for _ in range(3):
        await client.send(QUEUE, b"transfer", key=b"account")
        held += await take(client, 1)
    return len(held)


async def repeat_an_id_late_in_the_window(client):
    await client.create_queue(QUEUE, dedup_window=20)
    await client.send(QUEUE, b"original", dedup_id="payment-7")
    await asyncio.sleep(15)
    await client.send(QUEUE, b"duplicate", dedup_id="payment-7")
    return await drain(client)


async def send_with_a_short_delay(client):
    """Return what arrives before the delay has passed, and what arrives later."""
    await client.create_queue(QUEUE)
    await client.send(QUEUE, b"soon", delay=4)
    return [await drain(client), await drain(client, wait=5)]


async def receive_late_in_the_time_to_live(client):
    await client.create_queue(QUEUE, message_ttl=20)
    await client.send(QUEUE, b"fresh")
    await asyncio.sleep(15)
    return await drain(client)


async def purge_one_of_two_subscriptions(client):
    await client.create_queue(QUEUE)
    await client.subscribe(QUEUE, "billing")
    await client.send(QUEUE, b"invoice")
    await client.purge_queue(QUEUE)
    return [await drain(client), await drain(client, subscription="billing")]


async def ack_in_a_transaction(client):
    """Return what arrives after the commit."""
    await client.create_queue(QUEUE, visibility_timeout=2)
    await client.send(QUEUE, b"input")
    async with client.transaction() as transaction:
        [message] = await transaction.receive(QUEUE, wait=1)
        await transaction.send(QUEUE, b"output")
        await message.ack()
    return sorted(await drain(client, wait=5))


async def receive_late_in_an_sqs_retention(client):
    await client.create_queue(QUEUE, semantics="sqs", message_ttl=60)
    await client.send(QUEUE, b"retained")
    await asyncio.sleep(40)
    return await drain(client)


async def forward_to_a_full_queue(client):
    """Return what the dead-letter queue delivers once it has room."""
    await client.create_queue(QUEUE, max_messages=1)
    await client.create_queue("source", dead_letter_queue=QUEUE)
    await client.send(QUEUE, b"earlier")
    await client.send("source", b"rejected")
    await client.nack(await client.receive("source", wait=1), reject=True)
    await asyncio.sleep(10)
    return await drain(client, wait=20)


async def receive_twice_without_an_ack(client):
    """Count the messages that are in flight at once."""
    await client.create_queue(QUEUE, max_in_flight=3)
    await client.send_many(QUEUE, [b"report"] * 4)
    return len(await take(client, 2)) + len(await take(client, 2))


async def receive_from_a_paused_queue(client):
    await client.create_queue(QUEUE)
    await client.send(QUEUE, b"held back")
    await client.pause_queue(QUEUE)
    return await drain(client)


async def receive_from_a_paused_subscription(client):
    await client.create_queue(QUEUE)
    await client.send(QUEUE, b"held back")
    await client.pause_queue(QUEUE, subscription="default")
    return await drain(client)


async def fail_until_dead(client):
    await client.create_queue(QUEUE, delivery_limit=2, backoff=None)
    await client.send(QUEUE, b"poison")
    return await nack_until_dead(client)


def _hold_three(world, ledger, **receive):
    """Return the connection of a consumer that has received three messages, of which none may fail."""

    async def fill(client):
        await client.create_queue(QUEUE, delivery_limit=1, visibility_timeout=20)
        await client.send_many(QUEUE, [b"oldest", b"second", b"third"])

    world.carry_out(fill, ledger=ledger)
    wire = world.connect()
    queue = wire.control(do="describe_queue", name=QUEUE)
    wire.receive(wire.open_session(queue["partitions"][0]["group"]), queue, **receive)
    return wire


def crash_with_three(world, ledger):
    _hold_three(world, ledger).transport.abort()


def freeze_with_three_prefetched(world, ledger):
    _hold_three(world, ledger, prefetch=True)


async def receive_what_survives(client):
    return sorted(await drain(client, wait=30))


async def _one_message(client):
    await client.create_queue(QUEUE, visibility_timeout=6, backoff=0)
    await client.send(QUEUE, b"job")


async def extend_late(client):
    """Return what is delivered again within the extension."""
    await _one_message(client)
    [message] = await take(client)
    await asyncio.sleep(4)
    await message.extend(7)
    return bodies(await take(client, wait=6))


async def handle_for_longer_than_the_timeout(client):
    """Return what is delivered again while a live consumer handles it."""
    await _one_message(client)
    async with client.consumer(QUEUE, prefetch=1) as consumer:
        await anext(aiter(consumer))
        return bodies(await take(client, wait=15))


async def set_the_timeout_of_a_lease_late(client):
    """Count the leases within the new timeout."""
    await _one_message(client)
    [lease] = await client.lease(QUEUE, wait=1)
    await asyncio.sleep(4)
    await client.set_lease_timeouts(QUEUE, [(lease.handle, 7)])
    return len(await client.lease(QUEUE, wait=6))


async def send_the_two_highest_priorities(client):
    await client.create_queue(QUEUE, priorities=3)
    await client.send_many(QUEUE, [b"normal", b"urgent"], priority=[1, 2])
    return bodies(await take(client, 1)) + await drain(client)


async def nack_the_first_of_a_key_in_a_batch(client):
    """Return the bodies in the order in which their acks succeed."""
    await client.create_queue(QUEUE, ordering="key", backoff=1)
    await client.send_many(QUEUE, [b"first", b"second"], keys=b"account")
    first, second = await take(client)
    await client.nack(first)
    handled = []
    with suppress(StaleReceipt):
        await client.ack(second)
        handled += bodies([second])
    return handled + await drain(client, wait=5)


async def delay_beyond_the_delay_of_the_queue(client):
    """Return what arrives in the first half of the delay, and what arrives later."""
    await client.create_queue(QUEUE, delay=2)
    await client.send(QUEUE, b"later", delay=20)
    return [await drain(client, wait=10), await drain(client, wait=15)]


async def receive_between_two_times_to_live(client):
    await client.create_queue(QUEUE, message_ttl=3_600)
    await client.send(QUEUE, b"stale", ttl=5)
    await asyncio.sleep(10)
    return await drain(client)


async def nack_after_the_time_to_live(client):
    await client.create_queue(QUEUE)
    await client.send(QUEUE, b"stale", ttl=5)
    messages = await take(client)
    await asyncio.sleep(10)
    await client.nack(messages)
    return await drain(client, wait=5)


async def repeat_an_id_after_a_purge(client):
    await client.create_queue(QUEUE, dedup_window=60)
    await client.send(QUEUE, b"original", dedup_id="payment-7")
    received = await drain(client)
    await client.purge_queue(QUEUE)
    await client.send(QUEUE, b"duplicate", dedup_id="payment-7")
    return received + await drain(client)


async def fail_after_an_uncounted_nack(client):
    """Count the failures that it takes to make a dead letter."""
    await client.create_queue(QUEUE, delivery_limit=3, backoff=None)
    await client.send(QUEUE, b"poison")
    await client.nack(await take(client), count=False)
    return await nack_until_dead(client)


async def fail_four_times_with_a_backoff(client):
    """Return what arrives within three times the first backoff. The fourth is at least four times as long."""
    await client.create_queue(QUEUE, backoff=2, delivery_limit=10)
    await client.send(QUEUE, b"retried")
    for _ in range(4):
        await client.nack(await take(client, wait=10))
    return await drain(client, wait=6)


def close_with_three(world, ledger):
    async def hold(client):
        await client.create_queue(QUEUE, delivery_limit=1, visibility_timeout=20)
        await client.send_many(QUEUE, [b"oldest", b"second", b"third"])
        await take(client)

    world.carry_out(hold, ledger=ledger)


async def extend_one_message_by_less_than_is_left(client):
    """Return what is delivered again within the original timeout."""
    await client.create_queue(QUEUE, visibility_timeout=30, backoff=0)
    await client.send_many(QUEUE, [b"quick", b"slow"])
    quick, _ = await take(client)
    await quick.extend(2)
    await client.ack(quick)
    return bodies(await take(client, wait=10))


async def redrive_one_of_two_reasons(client):
    await client.create_queue(QUEUE, delivery_limit=1)
    await client.send_many(QUEUE, [b"rejected", b"failed"])
    rejected, failed = await take(client)
    await client.nack(rejected, reject=True)
    await client.nack(failed)
    await client.redrive(QUEUE, reason="delivery_limit")
    return await drain(client)


async def expire_without_a_dead_letter_queue(client):
    """Return what a redrive delivers."""
    await client.create_queue(QUEUE, message_ttl=5, on_expiry="dead_letter")
    await client.send(QUEUE, b"expired")
    await asyncio.sleep(10)
    await client.redrive(QUEUE)
    return await drain(client)


async def send_after_a_change_of_the_filter(client):
    await client.create_queue(QUEUE)
    await client.subscribe(QUEUE, "billing", filter={"type": "paid"})
    await client.update_subscription(QUEUE, "billing", filter={"type": "refunded"})
    for kind in ("paid", "refunded"):
        await client.send(QUEUE, kind.encode(), headers={"type": kind})
    return await drain(client, subscription="billing")


async def subscribe_to_a_consumed_log(client):
    await client.create_queue(QUEUE, retain="log")
    await client.send_many(QUEUE, [b"consumed", b"waiting"])
    await client.ack(await take(client, 1))
    await client.subscribe(QUEUE, "billing", start="earliest")
    return await drain(client, subscription="billing")


async def commit_twice_at_one_version(client):
    await client.create_queue(QUEUE, retain="log", index_keys=True)
    for body in (b"winner", b"loser"):
        with suppress(Conflict):
            async with client.transaction() as transaction:
                await transaction.append(QUEUE, [body], keys=b"seat", expected_versions={b"seat": None})
    return await drain(client)


async def nack_after_the_retention(client):
    await client.create_queue(QUEUE, retain_seconds=5, visibility_timeout=300)
    await client.send(QUEUE, b"old")
    messages = await take(client)
    await asyncio.sleep(60)
    await client.nack(messages)
    return await drain(client, wait=5)


async def cancel_in_two_subscriptions(client):
    await client.create_queue(QUEUE)
    await client.subscribe(QUEUE, "billing")
    await client.cancel(QUEUE, await client.send(QUEUE, b"cancelled", delay=5))
    return [await drain(client, wait=10), await drain(client, subscription="billing")]


async def nack_a_message_of_a_deleted_key(client):
    await client.create_queue(QUEUE, retain="log", index_keys=True)
    await client.send(QUEUE, b"personal", key=b"ada")
    messages = await take(client)
    await client.delete_key(QUEUE, b"ada")
    await client.nack(messages)
    return await drain(client, wait=5)


async def ack_after_a_seek(client):
    await client.create_queue(QUEUE, retain="log")
    await client.send_many(QUEUE, [b"done", b"held"])
    await client.ack(await take(client, 1))
    held = await take(client)
    await client.seek(QUEUE, "default", to="earliest")
    await client.ack(held)
    return await drain(client)


async def subscribe_to_a_paused_queue(client):
    await client.create_queue(QUEUE)
    await client.pause_queue(QUEUE)
    await client.subscribe(QUEUE, "billing")
    await client.send(QUEUE, b"held back")
    return await drain(client, subscription="billing")
