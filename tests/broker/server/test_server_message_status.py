"""`message_status` as clients see it, on simulated nodes."""

import asyncio

import pytest
from support.server_world import ServerCluster

import raftq
from raftq import MessageStatus
from raftq.broker.queue.state.deliveries import Deliveries


@pytest.fixture(scope="module")
def world():
    with ServerCluster(groups=2) as world:
        yield world
        assert world.failures == []


async def states(client, name, receipts, **options):
    return [each.state for each in await client.message_status(name, receipts, **options)]


async def take(client, name):
    [message] = await client.receive(name, max_messages=1, wait=30)
    return message


def test_a_status_follows_its_message(world):
    async def scenario(client):
        await client.create_queue("life", partitions=1)
        await client.subscribe("life", "other")
        receipt = await client.send("life", b"x")
        assert await client.message_status("life", receipt) == [MessageStatus("ready")]
        await (await take(client, "life")).nack(delay=5, reason="first")
        [status] = await client.message_status("life", receipt)
        assert status == MessageStatus("delayed", "", "first", 1, status.until)
        assert status.until
        message = await take(client, "life")
        assert await states(client, "life", receipt) == ["in_flight"]
        await message.nack(reject=True, reason="second")
        assert await client.message_status("life", [(0, 0), (0, 1), (9, 0), receipt]) == [
            dead := MessageStatus("dead", "rejected", "second", 2),
            *[MessageStatus("unknown")] * 2,
            dead,
        ]
        await client.redrive("life")
        await (await take(client, "life")).ack()
        assert await states(client, "life", receipt) == ["acked"]
        assert await states(client, "life", receipt, subscription="other") == ["ready"]

    world.carry_out(scenario)


def test_the_ends_without_an_ack_have_reasons(world):
    async def scenario(client):
        await client.create_queue("ends", partitions=1, on_expiry="discard")
        receipts = [await client.send("ends", b"x")]
        await (await take(client, "ends")).nack(reject=True)
        await client.purge_dead("ends")
        receipts += [await client.send("ends", b"x", **how) for how in ({"delay": 99}, {"ttl": 1})]
        await client.cancel("ends", receipts[1])
        await asyncio.sleep(2)
        assert await client.message_status("ends", receipts) == [
            MessageStatus("dead", "purged_dead"),
            MessageStatus("discarded", "cancelled"),
            MessageStatus("discarded", "expired"),
        ]

    world.carry_out(scenario)


def test_many_receipts_share_a_scan_and_write_nothing(world, monkeypatch):
    scans = []
    holding = Deliveries.holding
    monkeypatch.setattr(Deliveries, "holding", lambda *given: scans.append(1) or holding(*given))

    async def send(client):
        await client.create_queue("many", partitions=1, visibility_timeout=600)
        return list(await client.send_many("many", [b"x"] * 600))

    async def scenario(client):
        receipts = await send(client)
        await take(client, "many")
        log = world.group("n1", receipts[0].group).raft
        await asyncio.sleep(1)
        before = log.last_index
        assert await states(client, "many", receipts) == ["in_flight"] + ["ready"] * 599
        assert (len(scans), log.last_index) == (2, before)

    world.carry_out(scenario)


def test_a_send_that_was_acknowledged_early_is_seen(world):
    async def scenario(client):
        await client.create_queue("early", partitions=1, acks="leader")
        for offset in range(5):
            receipt = await client.send("early", b"x")
            assert await states(client, "early", [(0, offset)]) == ["ready"]
        for wrong in (receipt, (0, 0), ["0/1"], None):
            with pytest.raises(raftq.InvalidArgument):
                await client.message_status("early", wrong)
        with pytest.raises(raftq.InvalidArgument, match="no subscription"):
            await client.message_status("early", [(0, 0)], subscription="none")
        with pytest.raises(raftq.QueueNotFound):
            await client.message_status("none", [(0, 0)])

    world.carry_out(scenario)
