"""A default reader gets everything or an error, and an offset is never applied to a guessed partition."""

import asyncio

import pytest
from support.kept_files import TUNING
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

from raftq.client.reading.queue_reads import QueueReads
from raftq.errors import InvalidArgument, NoQuorum, OffsetOutOfRange

KEYS = [b"%d" % number for number in range(40)]
SEVERAL = "'log' has 2 partitions, each with its own offsets"


@pytest.fixture
def world():
    with SecuredWorld(secured=False, groups=2) as world:
        yield world


async def bodies(reader):
    return sorted([each.body async for each in reader])


async def send_keys(client):
    """A new producer knows every partition."""
    async with client.producer("log") as producer:
        return await producer.send_many(KEYS, keys=KEYS)


async def ends(client):
    return {each.partition: each.next_offset for each in (await client.describe_queue("log")).partitions}


def test_readers_of_one_partition_go_on_in_added_ones(world):
    async def scenario(client):
        await client.create_queue("log", retain="log")
        await client.send("log", b"old")
        await client.reader("log", start="latest", cursor="c").commit()
        passing = await client.reader("log", start=1, follow=False).open()
        following = await client.reader("log", start="latest").open()
        assert passing.next_offset == following.next_offset == 1
        await client.update_queue("log", partitions=4)
        await send_keys(client)
        assert await bodies(passing) == sorted(KEYS)
        assert sorted([(await anext(following)).body for _ in KEYS]) == sorted(KEYS)
        resumed = client.reader("log", start="latest", cursor="c", follow=False)
        assert await bodies(resumed) == sorted(KEYS)
        await resumed.commit()
        assert await client.cursors("log") == {"c": await ends(client)}
        assert passing.positions == await ends(client)
        with pytest.raises(InvalidArgument, match="use the reader's positions"):
            _ = passing.next_offset

    world.carry_out(scenario)


def test_a_cursor_of_the_first_partition_leaves_out_none_of_the_others(world):
    async def scenario(client):
        await client.create_queue("log", retain="log", partitions=2)
        await send_keys(client)
        first = client.reader("log", partition=0, cursor="c", follow=False)
        seen = await bodies(first)
        await first.commit()
        seen += await bodies(client.reader("log", start="latest", cursor="c", follow=False))
        assert sorted(seen) == sorted(KEYS)

    world.carry_out(scenario)


def test_a_following_reader_outlasts_an_outage_of_the_metadata(world, monkeypatch):
    async def refuse(_reads):
        raise NoQuorum("the metadata group is down")

    async def scenario(client):
        await client.create_queue("log", retain="log")
        reader = await client.reader("log").open()
        monkeypatch.setattr(QueueReads, "refresh", refuse)
        waiting = asyncio.ensure_future(anext(reader))
        await asyncio.sleep(10)
        await client.send("log", b"a")
        assert (await waiting).body == b"a"

    world.carry_out(scenario)


@pytest.mark.parametrize("follow", [False, True])
def test_duplicates_are_left_out_and_passed(world, follow):
    async def scenario(client):
        await client.create_queue("log", retain="log", dedup_window="1h")
        for body in b"a", b"a", b"a", b"b":
            await client.send("log", body, dedup_id=body.decode())
        reader = client.reader("log", follow=follow)
        assert [(await anext(reader)).body for _ in range(2)] == [b"a", b"b"]
        assert reader.next_offset == 4
        assert await bodies(client.reader("log", follow=False, skip_duplicates=False)) == [b"a"] * 3 + [b"b"]

    world.carry_out(scenario)


BARE_OFFSETS = {
    "start": lambda client: anext(client.reader("log", start=1)),
    "start at 0": lambda client: client.reader("log", start=0).open(),
    "commit": lambda client: client.reader("log", start=1, cursor="c").commit(),
    "trim": lambda client: client.trim("log", before=1, force=True),
    "subscribe": lambda client: client.subscribe("log", "new", start=1),
    "dead_letters": lambda client: client.dead_letters("log", after_offset=1),
    "append": lambda client: client.append("log", [b"x"], expected_offset=len(KEYS)),
}


@pytest.mark.parametrize("call", BARE_OFFSETS.values(), ids=BARE_OFFSETS)
def test_an_offset_needs_its_partition_once_there_are_several(world, call):
    async def fill(client):
        await client.create_queue("log", retain="log")
        await send_keys(client)

    async def scenario(client):
        await fill(client)
        await call(client)
        await client.delete_queue("log", force=True)
        await fill(client)
        await client.update_queue("log", partitions=2)
        before = await client.describe_queue("log")
        with pytest.raises(InvalidArgument, match=SEVERAL):
            await call(client)
        assert (await client.describe_queue("log")).partitions == before.partitions
        assert await client.cursors("log") == {}

    world.carry_out(scenario)


def test_a_trim_notices_partitions_that_another_client_has_added(world):
    async def scenario(client):
        await client.create_queue("log", retain="log")
        await send_keys(client)
        async with world.client(None) as operator:
            await operator.update_queue("log", partitions=2)
        with pytest.raises(InvalidArgument, match=SEVERAL):
            await client.trim("log", before=1)
        await client.trim("log", before=1, partition=0)
        assert len(await bodies(client.reader("log", follow=False))) == len(KEYS) - 1

    world.carry_out(scenario)


def test_a_queue_that_is_no_log_gives_all_its_messages_or_an_error():
    async def scenario(client):
        await client.create_queue("jobs", audit_retention=0)
        await client.create_queue("noise", audit_retention=0)
        await client.send("jobs", b"settled")
        assert await bodies(client.reader("jobs", follow=False)) == [b"settled"]
        await client.ack(await client.receive("jobs"))
        await client.send("jobs", b"waiting")
        while await bodies(client.reader("jobs", start="earliest", follow=False)) != [b"waiting"]:
            await client.send("noise", bytes(8_000))
            await client.ack(await client.receive("noise"))
            await asyncio.sleep(0.2)
        reader = client.reader("jobs", follow=False)
        with pytest.raises(OffsetOutOfRange, match=r'offsets 0 to 0 .* retain="log" .* "earliest"'):
            await anext(reader)
        assert await bodies(reader) == [b"waiting"]

    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(scenario)
