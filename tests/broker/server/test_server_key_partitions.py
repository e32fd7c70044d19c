"""A node refuses a key outside its partition of an indexed log, whichever client sends it."""

import pytest
from support.server_world import ServerCluster

from raftq import InvalidArgument
from raftq.base.placement.partitioner import partition_for
from raftq.base.wire import requests
from raftq.client.transactions import append, transaction_buffer

CANDIDATES = [b"%d" % number for number in range(20)]
OWN = next(key for key in CANDIDATES if partition_for(key, 2) == 0)
FOREIGN = next(key for key in CANDIDATES if partition_for(key, 2) == 1)
REFUSAL = "queue 'log' has index_keys, and a key for partition 0 belongs in partition 1"


@pytest.fixture
def world():
    with ServerCluster("n1", groups=1) as world:
        yield world
        assert world.failures == []


@pytest.mark.parametrize("acks", [requests.ACKS_NONE, requests.ACKS_LEADER, requests.ACKS_QUORUM])
@pytest.mark.parametrize("options", [{}, {"producer": 7}, {"compression": "zstd"}])
def test_a_batch_with_a_foreign_key_is_refused_whole(world, acks, options):
    wire = world.connect()
    log = wire.create("log", retain="log", index_keys=True, partitions=2)
    bodies = [bytes(500)] * 3
    with pytest.raises(InvalidArgument, match=REFUSAL):
        wire.publish(log, bodies, keys=[OWN, None, FOREIGN], acks=acks, **options)
    assert wire.publish(log, bodies, keys=[OWN, None, OWN], **options).base_offset == 0


def test_a_queue_without_an_index_takes_any_key(world):
    wire = world.connect()
    log = wire.create("log", retain="log", partitions=2)
    assert wire.publish(log, [b"x"], keys=[FOREIGN]).base_offset == 0


def test_appends_conditions_and_transactions_are_refused_too(world, monkeypatch):
    for module in (append, transaction_buffer):
        monkeypatch.setattr(module, "partition_for", lambda _key, _count: 0)

    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True, partitions=2)
        await client.send("log", b"first", key=FOREIGN)
        with pytest.raises(InvalidArgument, match=REFUSAL):
            await client.append("log", [b"x"], keys=FOREIGN)
        with pytest.raises(InvalidArgument, match=REFUSAL):
            await client.append("log", [b"x"], keys=OWN, expected_versions={FOREIGN: None})
        with pytest.raises(InvalidArgument, match=REFUSAL):
            async with client.transaction() as transaction:
                await transaction.send("log", b"x", key=FOREIGN)
        [receipt] = await client.append("log", [b"x"], keys=OWN)
        assert (receipt.partition, receipt.offset) == (0, 0)

    world.carry_out(scenario)
