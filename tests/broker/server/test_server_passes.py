"""One pass over a compacted log gets every key and ends, and is not sent what is removed."""

import asyncio
import errno
from random import Random
from unittest.mock import patch

import pytest
from support.server_world import CLIENT_PORT, NAMES
from support.sparse_world import LOG, SparseWorld, fill, offsets_of, overwrite

from raftq.base.addresses import Address
from raftq.base.batch import read_header
from raftq.base.env import spool
from raftq.base.wire import read_requests
from raftq.broker.server.handlers import read as removed
from raftq.cli.messages import receive
from raftq.client.reading import partition_reader, queue_reads
from raftq.client.reading.partition_reader import PartitionReader
from raftq.client.transport.routing import Router
from raftq.errors import Corrupted, NotInstalled

KEYS = [b"%d" % number for number in range(8)]


@pytest.fixture
def world():
    with SparseWorld() as world:
        yield world


@pytest.fixture
def small_responses(monkeypatch):
    monkeypatch.setattr(queue_reads, "READ_BYTES", 1)


async def overtaken_reader(world, client, **options):
    """A reader that is about to catch up from offset 9. All keys were written again at offsets 8 to 15."""
    await client.create_queue("log", dedup_window=3_600, **LOG)
    await overwrite(world, client, KEYS)
    reader = client.reader("log", follow=False, **options)
    assert (await anext(reader)).offset == 0
    await overwrite(world, client, KEYS)
    assert (await anext(reader)).offset == 8
    return reader


async def rest_of_pass(reader):
    """A new loop would begin a new pass."""
    while (message := await anext(reader, None)) is not None:
        yield message


@pytest.mark.usefixtures("small_responses")
@pytest.mark.parametrize("place", ["memory", "file", "full disk"])
def test_a_pass_that_is_slower_than_the_writers_ends(world, place, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "full")

    if place != "memory":
        monkeypatch.setattr(spool, "MEMORY_BYTES", 300)
    if place == "full disk":
        monkeypatch.setattr(spool.os, "pwrite", refuse)

    async def scenario(client):
        reader = await overtaken_reader(world, client, cursor="job")
        for offset, key in enumerate(KEYS[1:], 9):
            message = await anext(reader)
            assert (message.key, int(message.body), reader.next_offset) == (key, offset, offset + 1)
            await overwrite(world, client, KEYS)
        assert await anext(reader, None) is None
        assert reader._partitions[0]._catch_up is None  # Its file is freed.
        await reader.commit()
        assert await client.cursors("log") == {"job": {0: 16}}
        assert [message.key async for message in reader] == KEYS

    world.play(scenario)


@pytest.mark.usefixtures("small_responses")
def test_spooled_duplicates_stay_marked_after_their_records_have_gone(world):
    async def scenario(client):
        reader = await overtaken_reader(world, client, skip_duplicates=False)
        for dedup_id in "aab":
            await client.send("log", b"", key=b"k", dedup_id=dedup_id)
        await world.remove([9])  # The end moves on.
        await anext(reader)
        await world.remove(range(19))
        await world.compact(client, range(19))
        marks = [(each.offset, each.duplicate) async for each in rest_of_pass(reader)]
        assert marks == [(offset, offset == 17) for offset in range(11, 19)]

    world.play(scenario)


@pytest.mark.usefixtures("small_responses")
def test_a_catch_up_survives_cancellation_and_a_damaged_batch(world):
    read = PartitionReader._read

    async def hang_at_12(partition, start, **options):
        await asyncio.sleep(60 if start == 12 else 0)
        return await read(partition, start, **options)

    async def scenario(client):
        reader = await overtaken_reader(world, client)
        with patch.object(PartitionReader, "_read", hang_at_12), pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(reader), 5)
        assert (await anext(reader)).offset == 9
        damaged = patch.object(PartitionReader, "_take", side_effect=Corrupted("damaged"))
        with damaged, pytest.raises(Corrupted):
            await anext(reader)
        assert await offsets_of(rest_of_pass(reader)) == list(range(10, 16))

    world.play(scenario)


@pytest.mark.usefixtures("small_responses")
@pytest.mark.parametrize("laps_max", [2, 16])
def test_a_connection_that_is_slower_than_the_writers(world, laps_max, monkeypatch, caplog):
    """Growing responses overtake the writers. If they cannot grow enough, the pass warns."""
    monkeypatch.setattr(partition_reader, "_LAPS_MAX", laps_max)
    read = PartitionReader._read

    async def scenario(client):
        async def overwrite_first(*arguments, **options):
            if "faster than this client" not in caplog.text:
                await overwrite(world, client, KEYS)
            return await read(*arguments, **options)

        reader = await overtaken_reader(world, client)
        with patch.object(PartitionReader, "_read", overwrite_first):
            assert {each.key async for each in rest_of_pass(reader)} == set(KEYS)

    world.play(scenario)
    assert ("faster than this client" in caplog.text) == (laps_max == 2)


@pytest.mark.usefixtures("small_responses")
def test_a_new_pass_has_no_deleted_key_that_an_abandoned_one_had_fetched(world):
    async def scenario(client):
        reader = await overtaken_reader(world, client)
        await fill(client, 3, 1, 1)
        await world.remove([9])  # The end moves on.
        while (await anext(reader)).offset < 16:
            pass
        await world.remove([17, 19])  # One is unpacked, and the other spooled.
        assert await offsets_of(reader) == [18, 20]

    world.play(scenario)


def test_a_partition_whose_old_values_expire_before_its_turn_gives_the_new_ones(world):
    async def scenario(client):
        await client.create_queue("log", partitions=2, keep_last=1, **LOG)
        await client.send_many("log", KEYS, keys=KEYS)
        end = (await client.describe_queue("log")).partitions[1].next_offset
        reader = client.reader("log", partition="all", follow=False)
        first = await anext(reader)
        await client.send_many("log", KEYS, keys=KEYS)
        await client.trim("log", before=end, partition=1, force=True)
        assert {first.key} | {each.key async for each in rest_of_pass(reader)} == set(KEYS)

    world.play(scenario)


def test_the_tail_of_a_key_ends_although_the_key_grows_faster(world, monkeypatch):
    monkeypatch.setattr(receive, "RECEIVE_MESSAGES", 2)

    async def scenario(client):
        await client.create_queue("log", **LOG)
        await client.send_many("log", [b""] * 4, keys=b"k")
        offsets = []
        async for message in receive._of_key(client, "log", b"k", 0, follow=False, reconnect=False):
            offsets.append(message.offset)
            await client.send_many("log", [b""] * 2, keys=b"k")
            assert len(offsets) < 20
        assert offsets == list(range(12))

    world.play(scenario)


LIVE = [3, 4, 19, 45, *range(61, 80)]
"""Of four batches of 20, the second keeps no message, and the last nearly all."""
SENT = [(3, 1), (4, 1), (19, 1), (45, 1), (60, 20)]
STORED = [(0, 20), (20, 20), (40, 20), (60, 20)]


async def fill_sparsely(world, client, **options):
    await client.create_queue("log", retain="log", index_keys=True, **options)
    choose = Random(1)
    for _ in range(4):
        bodies = [choose.randbytes(500) + bytes(500) for _ in range(20)]
        await client.append("log", bodies, keys=KEYS[:4] * 5, headers={"h": 1})
    before = await contents(client)
    await world.remove(sorted(set(range(80)).difference(LIVE)))
    assert await contents(client) == [before[offset] for offset in LIVE]


async def contents(client):
    reader = client.reader("log", follow=False)
    return [(each.offset, each.key, each.body, each.headers, each.timestamp) async for each in reader]


async def sent(client, **options):
    """The base offset and the count of each batch in the first response."""
    reply = await client.reads(await client.queue_info("log")).raw_read(0, 0, **options)
    return [(each.base_offset, read_header(each.data).count) for each in reply.batches]


@pytest.mark.parametrize("options", [{}, {"compression": "zstd"}, {"encrypted": True}], ids=str)
def test_only_a_client_that_asks_is_spared_the_removed_messages(world, options):
    async def scenario(client):
        await fill_sparsely(world, client, **options)
        assert await sent(client) == STORED
        assert await sent(client, omits_removed=True) == SENT
        assert await sent(client, omits_removed=True, max_bytes=3_000) == SENT[:2]
        with patch.object(removed, "Batch", side_effect=NotInstalled("no codec")):
            assert await sent(client, omits_removed=True) == [STORED[0], *STORED[2:]]
        with patch.object(read_requests, "decode_batches", wraps=read_requests.decode_batches) as decode:
            await contents(client)
        assert 23_000 // 2 < sum(len(call.args[0]) for call in decode.call_args_list) < 30_000

    keys = {"log": bytes(32)} if "encrypted" in options else None
    world.play(scenario, encryption_keys=keys)


def test_small_messages_come_as_singles_only_if_that_saves_most_of_their_batch(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await fill(client, 50, 50, body_bytes=100)
        await world.remove([offset for offset in range(50) if offset % 5])
        await world.remove([offset for offset in range(50, 100) if offset % 10])
        singles = [(offset, 1) for offset in range(50, 100, 10)]
        assert await sent(client, omits_removed=True) == [(0, 50), *singles]

    world.play(scenario)


def test_scattered_singles_are_ready_together_for_a_blocking_reader(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", index_keys=True)
        await fill(client, 100, body_bytes=100)
        await world.remove([offset for offset in range(100) if offset % 20])
        reader = aiter(client.reader("log", follow=False))
        assert (await anext(reader)).offset == 0
        assert [each.offset for each in iter(reader.take_ready, None)] == [20, 40, 60, 80]

    world.play(scenario)


def test_a_follower_passes_the_flag_on():
    async def scenario(client):
        await fill_sparsely(world, client)
        by_role = {bool(node.host.groups[1].leading): name for name, node in world.nodes.items()}
        follower = await client._router.to_address(Address(by_role[False], CLIENT_PORT), 5)

        with patch.object(Router, "to_leader", return_value=follower):
            assert await sent(client, omits_removed=True) == SENT

    with SparseWorld(*NAMES) as world:
        world.play(scenario)
