"""Goal: what is said to brokers that answer in order is what they want; answers are read however they are cut.

Method: known bytes, and a transport that remembers.
"""

import asyncio

import pytest
from fake_broker import Written

from raftq.base import batch
from raftq.base.wire import errors, requests
from raftq.base.wire.frames import HEADER_BYTES, FrameKind, encode_frame
from raftq.bench.brokers import raftq_client, raftq_wire, redis, syncobj
from raftq.errors import QueueFull


def in_pieces(link, data, piece):
    for begin in range(0, len(data), piece):
        link.data_received(data[begin : begin + piece])


PIECES = pytest.mark.parametrize("piece", [1, 7, 1_000])


def test_a_command_in_redis():
    assert redis.command("XADD", "q", b"hi") == b"*3\r\n$4\r\nXADD\r\n$1\r\nq\r\n$2\r\nhi\r\n"


@PIECES
def test_redis_acknowledges_what_a_replica_has(piece):
    async def main():
        link = redis.RedisLink("q", b"x")
        link.connection_made(Written())
        counts = []
        link.acknowledged = counts.append
        link.publish(2)
        link.send([b"y"])
        link.send([b"z"])
        assert link.transport.data.count(b"XADD") == 2
        in_pieces(link, b"$3\r\n1-0\r\n$3\r\n1-1\r\n", piece)
        assert counts == []
        in_pieces(link, b":1\r\n", piece)
        assert link.transport.data.count(b"XADD") == 4  # What has waited goes together.
        assert link.transport.data.count(b"WAIT") == 2
        in_pieces(link, b"$3\r\n1-2\r\n$3\r\n1-3\r\n:1\r\n", piece)
        assert counts == [2, 2]
        link.publish(1)
        in_pieces(link, b"-READONLY no\r\n", piece)
        assert "READONLY" in str(link.ended.exception())

    asyncio.run(main())


@PIECES
def test_redis_is_asked_for_more_before_messages_are_handled(piece):
    async def main():
        reader, settler = redis.RedisLink("", b""), redis.RedisLink("", b"")
        for link in (reader, settler):
            link.connection_made(Written())
        consumer = redis.RedisConsumer(reader, settler, "q", "me")
        received = []
        consumer.received = received.append
        await consumer.start()
        message = b"*2\r\n$3\r\n1-%d\r\n*2\r\n$4\r\nbody\r\n$2\r\n\r\n\r\n"
        in_pieces(reader, b"*1\r\n*2\r\n$1\r\nq\r\n*2\r\n" + message % 1 + message % 2, piece)
        assert received == [[b"\r\n"] * 2]
        assert reader.transport.data.count(b"XREADGROUP") == 2
        consumer.settle(2)
        assert settler.transport.data == redis.command("XACK", "q", "drain", "1-1", "1-2")

    asyncio.run(main())


@PIECES
def test_a_large_list_is_several_commands_for_pysyncobj(piece):
    async def main():
        link = syncobj.SyncObjLink("0", 40_000)
        link.connection_made(Written())
        counts = []
        link.acknowledged = counts.append
        link.publish(5)
        one, two = (syncobj.request("put", "0", [b"x" * 40_000] * count) for count in (1, 2))
        assert link.transport.data == two + two + one
        done = b"\x00\x00\x00\x01\xc0"
        in_pieces(link, done * 3, piece)
        assert counts == [2, 2, 1]

    asyncio.run(main())


def published(stream, count):
    return requests.encode_published_frame(stream, 1, 0, 0, count, (1, 1, bytes(16)))


@PIECES
def test_raftq_is_sent_batches_in_order_and_acknowledges_their_messages(piece):
    async def main():
        link = raftq_wire.WireLink(7, 100_000)
        link.connection_made(Written())
        counts = []
        link.acknowledged = counts.append
        link.publish(3)
        link.send([b"y", b"z"])
        sent, headers = memoryview(bytes(link.transport.data)), []
        while sent:
            size = 4 + int.from_bytes(sent[:4], "little")
            publish = requests.decode_publish(sent[HEADER_BYTES:size])
            headers.append(batch.verify(publish.batch))
            sent = sent[size:]
        assert [each.count for each in headers] == [2, 1, 1, 1]
        assert [each.sequence for each in headers] == [0, 2, 3, 4]
        assert {each.queue for each in headers} == {7}
        in_pieces(link, published(1, 2) + published(2, 1) + published(3, 1), piece)
        assert sum(counts) == 4
        refusal = errors.encode_error(QueueFull("the queue is full"))
        in_pieces(link, b"".join(encode_frame(FrameKind.ERROR, 4, refusal)), piece)
        assert "the queue is full" in str(link.ended.exception())

    asyncio.run(main())


class CountingClient:
    """Answers a little later."""

    def __init__(self):
        self.sent = []
        self.senders = set()

    async def send(self, _queue, body):
        self.senders.add(asyncio.current_task())
        self.sent.append(body)
        await asyncio.sleep(0)

    async def close(self, **_):
        pass


def test_as_many_callers_send_as_messages_are_on_their_way():
    async def main():
        client = CountingClient()
        publisher = raftq_client.RaftqPublisher(client, "q", 100)
        left = 50

        def acknowledged(count):
            nonlocal left
            again = min(count, left)
            left -= again
            publisher.send([b"again"] * again)

        publisher.acknowledged = acknowledged
        for number in range(8):  # Nobody else runs between these.
            publisher.send([b"%d" % number, b"x"])
        for _ in range(100):
            await asyncio.sleep(0)
        assert (len(client.sent), left) == (66, 0)
        assert len(client.senders) == 16
        await publisher.close()

    asyncio.run(main())
