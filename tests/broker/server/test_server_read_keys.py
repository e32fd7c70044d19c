"""Concurrent key reads share requests, and each gets what it would have got by itself."""

import asyncio
import random

import pytest
from support.secured_world import SecuredWorld
from support.server_world import ServerCluster

from raftq.base.batch import key_hash
from raftq.base.limits import KIB, MIB
from raftq.base.wire import cbor
from raftq.base.wire import operations as ops
from raftq.broker.server.keys import read_key
from raftq.errors import AccessDenied, InvalidArgument, ReplicaDamaged

LOG = {"retain": "log", "index_keys": True}
KEYS = [b"%d" % number for number in range(60)]


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


@pytest.fixture
def asked(monkeypatch):
    """The names of the operations that nodes get."""
    names, check = [], ops.check_request
    monkeypatch.setattr(ops, "check_request", lambda each: names.append(each["do"]) or check(each))
    return names


def packed(keys):
    return b"".join(ops.KEY_READ.pack(key_hash(key), 0, 1 << 62, 1_000, False) for key in keys)


def bodies(history):
    return [message.body for message in history.messages]


async def fill(client, size=1):
    await client.create_queue("log", **LOG)
    await client.send_many("log", [key.ljust(size) for key in KEYS], keys=KEYS)


async def check_all(client, size=1):
    found = await asyncio.gather(*(client.read_key("log", key) for key in KEYS))
    assert list(map(bodies, found)) == [[key.ljust(size)] for key in KEYS]


@pytest.mark.parametrize("options", [{}, {"partitions": 3}, {"compression": "zstd"}])
def test_shared_reads_agree_with_lone_ones(world, asked, monkeypatch, options):
    monkeypatch.setattr(read_key, "PAGE_MESSAGES", 7)
    choose = random.Random(1)
    keys = choose.choices(KEYS[:50], k=500)
    reads = [(key, choose.choice([None, 99]), choose.choice([None, 1, 9]), choose.random() < 0.5) for key in KEYS * 2]

    async def scenario(client):
        await client.create_queue("log", **LOG, **options)
        await client.send_many("log", [b"%20d" % each for each in range(500)], keys=keys)
        await client.delete_key("log", KEYS[0])
        alone = [await client.read_key("log", *each) for each in reads]
        assert "read_keys" not in asked
        asked.clear()
        shared = await asyncio.gather(*(client.read_key("log", *each) for each in reads))
        assert list(map(bodies, shared)) == list(map(bodies, alone))
        assert [each.version for each in shared] == [each.version for each in alone]
        assert asked.count("read_key") + asked.count("read_keys") < 25

    world.carry_out(scenario)


@pytest.mark.parametrize("size", [40 * KIB, 200 * KIB])
def test_a_reply_is_bounded_at_any_node_and_the_other_keys_follow(world, size):
    async def scenario(client):
        await fill(client, size)
        await check_all(client, size)

    world.carry_out(scenario)
    for name in world.names:
        reply = world.connect(name).control(do="read_keys", name="log", partition=0, reads=packed(KEYS))
        assert 1 < len(reply["pages"]) < len(KEYS)
        assert len(cbor.encode(reply)) <= MIB


def test_all_keys_share_one_limit_on_what_is_read(world, monkeypatch):
    world.carry_out(lambda client: fill(client, 40 * KIB))
    monkeypatch.setattr(read_key, "_READ_BYTES", 1)
    reply = world.connect().control(do="read_keys", name="log", partition=0, reads=packed(KEYS))
    assert len(reply["pages"]) == 1


def test_a_key_that_cannot_be_read_fails_no_other(world, monkeypatch):
    fill_page = read_key._fill_page

    def damaged(page, reader, partition, offsets):
        if offsets == [20]:
            raise OSError("a bad sector")
        fill_page(page, reader, partition, offsets)

    async def scenario(client):
        await fill(client)
        monkeypatch.setattr(read_key, "_fill_page", damaged)
        reads = (client.read_key("log", key) for key in KEYS)
        found = await asyncio.gather(*reads, return_exceptions=True)
        assert isinstance(found.pop(20), ReplicaDamaged)
        assert list(map(bodies, found)) == [[key] for key in KEYS if key != b"20"]

    world.carry_out(scenario)


@pytest.mark.parametrize("reads", [b"", bytes(34), packed([b"k"] * 257)], ids=len)
def test_invalid_reads_are_refused(world, reads):
    world.carry_out(fill)
    with pytest.raises(InvalidArgument):
        world.connect().control(do="read_keys", name="log", partition=0, reads=reads)


def test_key_reads_need_the_permission_to_receive():
    with SecuredWorld("n1") as world:
        world.call(fill)
        world.add_user("reader", receive="log")
        world.add_user("writer", send="log", receive="other")
        world.call(check_all, "reader")
        with pytest.raises(AccessDenied):
            world.login("writer").control(do="read_keys", name="log", partition=0, reads=packed(KEYS))


def test_reads_of_two_logs_share_no_request(world):
    async def scenario(client):
        for log in "ab":
            await client.create_queue(log, **LOG)
            await client.send(log, log.encode(), key=b"k")
        found = await asyncio.gather(*(client.read_key(log, b"k") for log in "abab"))
        assert list(map(bodies, found)) == [[b"a"], [b"b"], [b"a"], [b"b"]]

    world.carry_out(scenario)
