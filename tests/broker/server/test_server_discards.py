"""Every way to drop an unacknowledged message is counted once, whoever leads."""

import asyncio
from collections import Counter

from scraping import Scraper
from support.server_world import ServerCluster

from raftq.broker.queue.machine import QueueMachine

EXPECTED = {
    ("ttl", "default", "expired"): 3,
    ("ring", "default", "overflow"): 4,
    ("log", "default", "retention"): 5,
    ("jobs", "default", "purged"): 6,
    ("jobs", "default", "purged_dead"): 1,
    ("jobs", "default", "repeated"): 1,
    ("jobs", "", "unsubscribed"): 7,
    ("jobs", "", "subscription_expired"): 7,
    ("", "", "queue_deleted"): 8,
}


async def drop_in_every_way(client):
    await client.create_queue("ttl", partitions=3, message_ttl=1, on_expiry="discard")
    for _ in range(3):
        await client.send("ttl", b"x")
    await client.create_queue("ring", max_messages=1, overflow="drop_oldest")
    for _ in range(5):
        await client.send("ring", b"x")
    await client.create_queue("log", retain="log", retain_seconds=1)
    await client.send_many("log", [b"x"] * 5)

    await client.create_queue("jobs", dedup_window=60)
    await client.subscribe("jobs", "removed")
    await client.subscribe("jobs", "idle", expires_after=2)
    await client.send_many("jobs", [b"x"] * 8, dedup_id=list("abcdefgg"))
    await client.nack(await client.receive("jobs"), reject=True)
    await client.purge_dead("jobs")
    await client.purge_queue("jobs")
    await client.unsubscribe("jobs", "removed", force=True)

    await client.create_queue("gone")
    await client.send_many("gone", [b"x"] * 8)
    await client.delete_queue("gone", force=True)

    # Neither a forwarded dead letter nor an acknowledged message is lost.
    await client.create_queue("letters")
    await client.create_queue("kept", dead_letter_queue="letters")
    await client.send("kept", b"x")
    await client.nack(await client.receive("kept"), reject=True)
    await client.ack(await client.receive("letters", wait=5))
    await asyncio.sleep(15)


def counted(world):
    scraper, found = Scraper(world), Counter()
    world.carry_out(lambda _: scraper.scrape())
    for each in scraper.samples:
        if each.name == "raftq_queue_discarded_total":
            labels = each.labels
            found[labels["queue"], labels["subscription"], labels["reason"]] += each.value
    return found


def test_drops_are_counted_by_reason_and_survive_failovers_and_snapshots():
    with ServerCluster(groups=2) as world:
        world.carry_out(drop_in_every_way)
        assert counted(world) == EXPECTED
        for group in (1, 2):
            leader = world.leader(group)
            machine, restored = world.group(leader, group).machine, QueueMachine()
            restored.restore(machine.snapshot())
            assert restored.digest() == machine.digest()
            world.kill(leader)
            world.run(2)
            assert counted(world) == EXPECTED
            world.start(leader)
            world.run(2)


def test_what_retain_bytes_takes_from_a_default_in_use_meets_the_alerts_conditions():
    async def overflow(client):
        await client.create_queue("log", retain_bytes=1)
        await client.receive("log")
        for _ in range(3):
            await client.send("log", b"x")
        await asyncio.sleep(15)
        return (await client.describe_queue("log")).subscriptions["default"].depth

    with ServerCluster("n1", groups=1) as world:
        left = world.carry_out(overflow)
        assert left < 3
        assert counted(world) == {("log", "default", "retention"): 3 - left}
        scraper = Scraper(world)
        world.carry_out(lambda _: scraper.scrape())
        assert [each.value for each in scraper.samples if each.name == "raftq_queue_unused"] == [0]


def test_filtered_messages_are_no_drops_and_have_no_depth_or_age():
    async def send_unwanted(client):
        await client.create_queue("orders")
        await client.subscribe("orders", "billing", filter={"type": "paid"})
        await client.unsubscribe("orders", "default", force=True)
        await client.send_many("orders", [b"x"] * 7)

    with ServerCluster(groups=1) as world:
        world.carry_out(send_unwanted)
        world.kill(world.leader(1))
        world.run(60)
        world.carry_out(lambda client: client.send("orders", b"x", headers={"type": "paid"}))
        assert not counted(world)
        scraper, totals = Scraper(world), Counter()
        world.carry_out(lambda _: scraper.scrape())
        for each in scraper.samples:
            totals[each.name.removeprefix("raftq_queue_")] += each.value
        assert (totals["unmatched_total"], totals["depth"], totals["deliverable"]) == (7, 1, 1)
        assert totals["oldest_message_age_seconds"] < 30
