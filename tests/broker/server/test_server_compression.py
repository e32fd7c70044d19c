"""Compressed queues through three nodes and back: clients pack and unpack, nodes never do."""

import sys

import pytest
from support.server_world import bodies_of, read_bodies

from raftq.base import batch
from raftq.base.batch import codecs as batch_codecs
from raftq.base.wire import requests
from raftq.base.wire.frames import FrameKind
from raftq.errors import InvalidArgument, MessageTooLarge, NotInstalled, QueueFull

LIBRARIES = ("lz4.block", "raftq.base.batch.cramjam_lz4", "zstandard")
BODIES = [b'{"order": %d, "state": "paid", "note": "%s"}' % (n, b"-" * 60) for n in range(50)]


@pytest.fixture
def run(world):
    return world.carry_out


def without_libraries(patch):
    for name in LIBRARIES:
        patch.setitem(sys.modules, name, None)


def codecs(world, name):
    """The codecs of the batches that a queue's first partition holds."""
    client = world.connect()
    queues = client.control(do="metadata", queue=name)["queues"]
    found = [batch.read_header(each.data).codec for each in client.read(queues[0]).batches]
    client.transport.abort()
    return found


@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_messages_come_back_as_they_were_sent(world, run, compression):
    async def scenario(client):
        await client.create_queue(compression, compression=compression)
        await client.send_many(compression, BODIES, keys=b"k", headers={"kind": "new"})
        read = [each async for each in client.reader(compression, follow=False)]
        received = await client.receive(compression, max_messages=100)
        for messages in (read, received):
            assert [message.body for message in messages] == BODIES
            assert {message.key for message in messages} == {b"k"}
            assert messages[7].headers == {"kind": "new"}
            assert messages[7].timestamp > 0
        await client.nack(received[3:5], reason="no use", reject=True)
        letters = await client.dead_letters(compression)
        assert [(letter.offset, letter.body, letter.key) for letter in letters] == [
            (3, BODIES[3], b"k"),
            (4, BODIES[4], b"k"),
        ]
        assert letters[0].headers == {"kind": "new"}
        assert letters[0].timestamp == received[3].timestamp

    run(scenario)
    assert codecs(world, compression) == [batch.CODECS[compression]]


def test_the_option_may_change_and_old_messages_stay_readable(world, run):
    sent = []

    def sends(compression):
        async def scenario(client):
            if sent:
                await client.update_queue("mixed", compression=compression)
            else:
                await client.create_queue("mixed", compression=compression)
            sent.extend(BODIES)
            await client.send_many("mixed", BODIES)
            await client.send("mixed", b"short")  # Compression would not make it smaller.
            sent.append(b"short")

        return scenario

    for compression in ("zstd", None, "lz4"):
        run(sends(compression))
    zstd, lz4 = batch.CODECS["zstd"], batch.CODECS["lz4"]
    assert codecs(world, "mixed") == [zstd, 0, 0, 0, lz4, 0]

    async def receives(client):
        messages = await client.receive("mixed", max_messages=1_000)
        assert [message.body for message in messages] == sent
        assert [each.body async for each in client.reader("mixed", follow=False)] == sent
        with pytest.raises(InvalidArgument, match="one of none, lz4, zstd"):
            await client.update_queue("mixed", compression="gzip")

    run(receives)


def test_a_missing_codec_raises_not_installed_without_counting_a_delivery(run, monkeypatch):
    async def scenario(client):
        await client.create_queue("lacking", compression="zstd", delivery_limit=1)
        await client.send_many("lacking", BODIES)
        with monkeypatch.context() as patch:
            without_libraries(patch)
            for _ in range(3):
                with pytest.raises(NotInstalled, match="pip install"):
                    await client.receive("lacking", max_messages=100, wait=5.0)
            reader = client.reader("lacking", follow=False)
            with pytest.raises(NotInstalled):
                await anext(reader)
            with pytest.raises(NotInstalled) as refused:
                await client.send("lacking", b"more")
            assert refused.value.outcome == "not_applied"
        assert (await anext(reader)).body == BODIES[0]
        messages = await client.receive("lacking", max_messages=100, wait=5.0)
        assert [message.body for message in messages] == BODIES
        assert (await client.describe_queue("lacking")).dead == 0

    run(scenario)


def test_nodes_need_no_library(world, monkeypatch):
    client = world.connect("n1")
    queue = client.create("opaque", compression="zstd", delivery_limit=1)
    packed = batch.encode(BODIES, queue=queue["id"], partition=0, compression="zstd")
    session = client.open_session(queue["partitions"][0]["group"])
    with monkeypatch.context() as patch:
        without_libraries(patch)
        # Whole answers, and those for which plain batches would be cut.
        patch.setattr("raftq.broker.server.handlers.delivered_batches._WHOLE_BYTES_MAX", 100)
        publish = requests.encode_publish(requests.Publish(requests.ACKS_QUORUM, 0, packed))
        client.answer(FrameKind.PUBLISH, *publish)
        received = client.receive(session, queue, max_messages=2)
        client.settle(session, queue, received, requests.NACK)
        asked = {"name": "opaque", "subscription": "default", "limit": 10}
        letters = client.control(do="dead_letters", **asked)["letters"]
        read = client.read(queue)
    assert bodies_of(received) == BODIES[:2]
    assert read_bodies(read) == BODIES
    assert [letter["batch"] for letter in letters] == [packed, packed]
    assert [letter["position"] for letter in letters] == [0, 1]


def test_an_undecodable_batch_is_dead_lettered_without_blocking_the_queue(run, monkeypatch):
    """No node looks into a batch: a sender may store anything there."""

    async def scenario(client):
        await client.create_queue("poisoned", compression="zstd")
        await client.send("poisoned", b"before")
        with monkeypatch.context() as patch:
            patch.setattr("raftq.base.batch.builder.compress", lambda _codec, _blobs: b"nonsense")
            await client.send_many("poisoned", BODIES)
        await client.send("poisoned", b"after")
        messages = await client.receive("poisoned", max_messages=100)
        assert [message.body for message in messages] == [b"before", b"after"]
        assert await client.receive("poisoned", wait=1.0) == []
        letters = await client.dead_letters("poisoned")
        assert [letter.offset for letter in letters] == list(range(1, 51))
        assert {letter.reason for letter in letters} == {"rejected"}
        assert letters[0].body == b""
        assert "cannot be unpacked" in letters[0].error
        assert "cannot be unpacked" in str(letters[0].history)

    run(scenario)


def test_batches_that_do_not_fit_a_response_come_in_the_next(run, monkeypatch):
    """Of many compressed batches one message each is left: no node can cut them out.

    Method: an answer has room for two of the batches, and everything is asked for at once.
    """
    monkeypatch.setattr(
        "raftq.broker.server.handlers.delivered_batches._WHOLE_BYTES_MAX", 2 * sum(map(len, BODIES)) + 1_000
    )

    async def scenario(client):
        await client.create_queue("scattered", compression="lz4", delivery_limit=2)
        for _ in range(9):
            await client.send_many("scattered", BODIES)
        messages = []
        while len(messages) < 9 * len(BODIES):
            messages += await client.receive("scattered", max_messages=1_000, wait=5.0)
        left = messages[3 :: len(BODIES)]
        await client.ack([message for message in messages if message not in left])
        await client.nack(left)
        found, answers = [], 0
        while len(found) < len(left):
            found += await client.receive("scattered", max_messages=1_000, wait=5.0)
            answers += 1
        assert answers > 1
        assert sorted(message.offset for message in found) == [each.offset for each in left]
        assert {message.body for message in found} == {BODIES[3]}
        assert (await client.describe_queue("scattered")).dead == 0

    run(scenario)


def test_a_reader_unpacks_one_batch_after_the_other(run, monkeypatch):
    """What was read at once may become much longer than it is."""
    unpacked = []

    def decompress(codec, packed, size):
        unpacked.append(size)
        return batch_codecs.decompress(codec, packed, size)

    async def scenario(client):
        await client.create_queue("long", compression="zstd")
        for _ in range(3):
            await client.send("long", bytes(100_000))
        monkeypatch.setattr("raftq.base.batch.decompress", decompress)
        reader = client.reader("long", follow=False)
        for count in (1, 2, 3):
            assert (await anext(reader)).body == bytes(100_000)
            assert unpacked == [100_000] * count

    run(scenario)


def test_limits_count_what_messages_are_not_what_they_take(run):
    async def scenario(client):
        await client.create_queue("bounded", compression="zstd", max_bytes=30_000, max_message_bytes=20_000)
        await client.send("bounded", bytes(20_000))
        with pytest.raises(MessageTooLarge):
            await client.send("bounded", bytes(20_001))
        with pytest.raises(QueueFull):
            await client.send("bounded", bytes(20_000))

    run(scenario)
