"""A subscription with a filter downloads little more than its own messages."""

import random
import sys

import pytest
from support.server_world import ServerCluster

from raftq.base import batch
from raftq.base.wire import requests
from raftq.broker.server.handlers import delivered_batches

SERVICES = 30
KEY = bytes(range(32))


@pytest.fixture
def world():
    with ServerCluster() as world:
        yield world
        assert world.failures == []


@pytest.fixture
def downloads(monkeypatch):
    """The sizes of the deliveries that clients decode."""
    sizes, decode = [], requests.decode_delivered

    def measured(body, *arguments, **options):
        sizes.append(len(body))
        return decode(body, *arguments, **options)

    monkeypatch.setattr(requests, "decode_delivered", measured)
    return sizes


async def publish(client, *, batches=4, has_keys=False, services=SERVICES, **options):
    """Returns the body, key and headers of each message that the subscription `own` matches."""
    choose = random.Random(1)
    await client.create_queue("q", **{"partitions": 1} | options)
    await client.subscribe("q", "own", filter={"service": 0})
    own = []
    for _ in range(batches):
        bodies = [choose.randbytes(500).hex().encode() for _ in range(200)]
        keys = [body[:8] if has_keys else None for body in bodies]
        headers = [{"service": choose.randrange(services)} for _ in bodies]
        await client.send_many("q", bodies, keys=keys, headers=headers)
        own += [each for each in zip(bodies, keys, headers, strict=True) if not each[2]["service"]]
    return own


async def check_received(client, own, max_messages=1_000):
    received = []
    while len(received) < len(own):
        messages = await client.receive("q", subscription="own", max_messages=max_messages, wait=5)
        assert messages
        received += [(each.body, each.key, each.headers) for each in messages]
        await client.ack(messages)
    assert sorted(received) == sorted(own)


@pytest.mark.parametrize("max_messages", [1, 1_000])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"compression": "zstd"},
        {"encrypted": True},
        {"has_keys": True, "ordering": "key", "partitions": 4},
        {"services": 3},
    ],
    ids=lambda options: "-".join(options) or "plain",
)
def test_a_filtered_subscription_downloads_at_most_twice_its_bytes(world, downloads, options, max_messages):
    async def scenario(client):
        own = await publish(client, **options)
        await check_received(client, own, max_messages)
        assert len(own) * 500 < sum(downloads) < 2 * len(own) * 1_000

    keys = {"encryption_keys": {"q": KEY}} if options.get("encrypted") else {}
    world.carry_out(scenario, **keys)


def test_a_node_without_the_codec_sends_whole_batches(world, downloads, monkeypatch):
    def lacking(found):
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "zstandard", None)
            return opened(found)

    opened = delivered_batches._opened
    monkeypatch.setattr(delivered_batches, "_opened", lacking)

    async def scenario(client):
        own = await publish(client, compression="zstd")
        await check_received(client, own)
        assert sum(downloads) > 10 * len(own) * 1_000

    world.carry_out(scenario)


def test_one_response_unpacks_a_bounded_amount(world, downloads, monkeypatch):
    monkeypatch.setattr(delivered_batches, "_UNPACKED_BYTES_MAX", 500_000)

    async def scenario(client):
        own = await publish(client, batches=6, compression="zstd", delivery_limit=1)
        await check_received(client, own)
        assert len([size for size in downloads if size > 1_000]) == 3

    world.carry_out(scenario)


def test_the_bound_on_unpacked_bytes_does_not_hold_back_a_higher_priority(world, monkeypatch):
    monkeypatch.setattr(delivered_batches, "_UNPACKED_BYTES_MAX", 300_000)

    async def scenario(client):
        await publish(client, batches=2, compression="zstd", priorities=2)
        await client.send("q", b"urgent", headers={"service": 0}, priority=1)
        messages = await client.receive("q", subscription="own", max_messages=1_000, wait=5)
        assert messages[0].body == b"urgent"

    world.carry_out(scenario)


def test_an_excerpt_keeps_its_messages_and_empties_the_others():
    bodies = [b"body %d" % each for each in range(9)]
    keys = [b"key %d" % each for each in range(9)]
    headers = [{"number": each} for each in range(9)]
    numbers = list(range(1, 10))
    data = batch.encode(bodies, queue=1, partition=2, keys=keys, headers=headers, times=numbers, priorities=numbers)
    excerpt = batch.Batch(batch.Batch(data).excerpt([(2, 4), (6, 7)]))
    assert excerpt.bodies() == [*bodies[2:4], b"", b"", bodies[6]]
    assert excerpt.keys() == [*keys[2:4], None, None, keys[6]]
    assert excerpt.headers() == [*headers[2:4], {}, {}, headers[6]]
    assert list(excerpt.times) == list(excerpt.priorities) == numbers[2:7]
