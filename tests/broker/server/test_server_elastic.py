"""Elastic queues, through three nodes and the client in virtual time.

Goal: messages without a key use one partition while little is sent, more when there is much, and fewer
again; keys never move, and nothing is lost, doubled or refused meanwhile.
"""

import asyncio

import pytest
from support.server_world import ServerCluster

from raftq.broker.server.stats.message_rates import MESSAGE_BYTES
from raftq.errors import InvalidArgument
from raftq.log.host.tuning import Tuning

PARTITIONS = 8
PER_PARTITION = 10
"""Messages a second, in these tests."""

AT_ONCE = 4
KEYS = [b"a", b"b", b"c", b"d", b"e", b"f"]


@pytest.fixture
def run():
    with ServerCluster(tuning=Tuning(partition_bytes=PER_PARTITION * MESSAGE_BYTES)) as world:
        yield world.carry_out
        assert world.failures == []


async def send_for(client, seconds, per_second):
    """A few messages at once, again and again; the partitions that they went to in the last third of that time."""
    partitions = []
    for _ in range(int(seconds * per_second / AT_ONCE)):
        receipts = await asyncio.gather(*(client.send("elastic", b"x") for _ in range(AT_ONCE)))
        partitions += [receipt.partition for receipt in receipts]
        await asyncio.sleep(AT_ONCE / per_second)
    return set(partitions[-len(partitions) // 3 :])


def test_an_elastic_queue_uses_as_many_partitions_as_its_load_needs(run):
    async def scenario(client):
        await client.create_queue("elastic", max_partitions=PARTITIONS)
        assert len((await client.describe_queue("elastic")).partitions) == PARTITIONS
        home = {key: (await client.send("elastic", b"x", key=key)).partition for key in KEYS}
        assert len(set(home.values())) > 2

        assert await send_for(client, 12, 2) == {0}
        busy = await send_for(client, 20, 4 * PER_PARTITION)
        assert 4 <= len(busy) < PARTITIONS
        assert busy == set(range(len(busy)))
        # The measured load varies a little, so a partition may just have opened or closed.
        assert abs(len(busy) - (await client.describe_queue("elastic")).open_partitions) <= 1
        for key in KEYS:
            assert (await client.send("elastic", b"x", key=key)).partition == home[key]
        assert await send_for(client, 20, 2) == {0}

        sent = 2 * len(KEYS) + 2 * 12 + 20 * 4 * PER_PARTITION + 20 * 2
        seen = set()
        while messages := await client.receive("elastic", max_messages=1_000):
            await client.ack(messages)
            seen |= {(message.partition, message.offset) for message in messages}
        assert len(seen) == sent

    run(scenario)


def test_the_least_can_be_changed_and_the_most_cannot_be_lowered(run):
    async def scenario(client):
        await client.create_queue("elastic", min_partitions=2, max_partitions=PARTITIONS)
        assert (await client.describe_queue("elastic")).open_partitions == 2
        await client.update_queue("elastic", min_partitions=PARTITIONS)
        assert (await client.describe_queue("elastic")).open_partitions == PARTITIONS
        assert len(await send_for(client, 20, 10)) == PARTITIONS
        with pytest.raises(InvalidArgument, match="cannot be changed to fewer"):
            await client.update_queue("elastic", max_partitions=PARTITIONS - 1)

    run(scenario)
