"""Readers: where they begin, what they are told of gaps, and cursors."""

import asyncio
from datetime import UTC, datetime

import pytest
from fake_server import SECOND, run

from raftq.errors import InvalidArgument, OffsetOutOfRange, QueueNotFound


def test_a_reader_replays_and_follows():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            for number in range(5):
                await client.send("orders", b"%d" % number)
            await client.receive("orders", max_messages=5)
            bodies = [m.body async for m in client.reader("orders", follow=False)]
            assert bodies == [b"0", b"1", b"2", b"3", b"4"]
            reader = client.reader("orders", start=3)
            message = await anext(reader)
            assert (message.body, message.offset, message.delivery_count) == (b"3", 3, 0)
            with pytest.raises(InvalidArgument, match="came from a reader"):
                await message.ack()
            await anext(reader)
            latest = client.reader("orders", start="latest")
            loop = asyncio.get_running_loop()
            waiting = [loop.create_task(anext(each)) for each in (reader, latest)]
            await asyncio.sleep(5)
            await client.send("orders", b"5")
            assert [(await each).body for each in waiting] == [b"5", b"5"]

    run(scenario)


def test_a_reader_tells_gaps():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            for number in range(6):
                await client.send("orders", b"%d" % number)
            cluster.holes |= {0, 3}
            reader = client.reader("orders", start="earliest", follow=False)
            assert [(await anext(reader)).offset, (await anext(reader)).offset] == [1, 2]
            with pytest.raises(OffsetOutOfRange, match="offsets 3 to 3"):
                await anext(reader)
            assert [message.offset async for message in reader] == [4, 5]
            with pytest.raises(OffsetOutOfRange, match="offsets 0 to 0"):
                await anext(client.reader("orders", start=0, follow=False))
            with pytest.raises(OffsetOutOfRange, match="does not exist yet"):
                await anext(client.reader("orders", start=100))

    run(scenario)


def test_a_reader_survives_a_lost_connection():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            for number in range(20):
                await client.send("orders", b"%d" % number)
            seen = []
            async for message in client.reader("orders", follow=False):
                seen.append(message.offset)
                if message.offset % 4 == 1:
                    cluster.n1.break_connections()
                    await asyncio.sleep(0.001)
            assert seen == list(range(20))

    run(scenario)


def test_a_reader_begins_at_a_moment():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            for number in range(6):
                await client.send("orders", b"%d" % number)
                await asyncio.sleep(60)
            moment = cluster.clock.wall() / SECOND - 150

            async def read(start):
                return [m.offset async for m in client.reader("orders", start=start, follow=False)]

            assert await read(moment) == [4, 5]
            assert await read(datetime.fromtimestamp(moment - 120, UTC)) == [2, 3, 4, 5]
            assert await read(0.0) == [0, 1, 2, 3, 4, 5]
            assert await read(moment + 1_000) == []

            # What came since then and is gone is not passed over in silence.
            cluster.holes |= {0, 1, 2}
            reader = client.reader("orders", start=moment - 120, follow=False)
            with pytest.raises(OffsetOutOfRange, match=r"before offset 3 of .* resume from 3"):
                await anext(reader)
            assert [message.offset async for message in reader] == [3, 4, 5]
            assert await read(moment) == [4, 5]

    run(scenario)


@pytest.mark.parametrize("start", ["first", -1, True, [], -1.0, float("nan"), 1 << 63])
def test_a_start_that_is_none(start):
    async def scenario(cluster):
        async with cluster.client() as client:
            with pytest.raises(InvalidArgument, match="start must be"):
                client.reader("orders", start=start)
            with pytest.raises(InvalidArgument, match="start must be"):
                await client.subscribe("orders", "billing", start=start)

    run(scenario)


def test_a_cursor_goes_on_behind_what_was_committed():
    async def scenario(cluster):
        cluster.create_queue("orders", partitions=2)
        async with cluster.client() as client:
            for number in range(10):
                await client.send("orders", b"%d" % number, key=b"k")
            partition = (await client.send("orders", b"10", key=b"k")).partition
            reader = client.reader("orders", partition=partition, cursor="audit", start=2)
            assert [(await anext(reader)).offset for _ in range(3)] == [2, 3, 4]
            await reader.commit()
            await anext(reader)
            assert await client.cursors("orders") == {"audit": {partition: 5}}

            again = client.reader("orders", partition=partition, cursor="audit", follow=False)
            assert (await anext(again)).offset == 5
            other = client.reader("orders", partition=1 - partition, cursor="audit", start="latest")
            await other.commit()
            assert await client.cursors("orders") == {"audit": {partition: 5, 1 - partition: 0}}

            # It holds nothing back: what went meanwhile is told.
            cluster.holes |= set(range(7))
            late = client.reader("orders", partition=partition, cursor="audit")
            with pytest.raises(OffsetOutOfRange, match="offsets 5 to 6"):
                await anext(late)
            await late.commit()
            assert (await client.cursors("orders"))["audit"][partition] == 7

            await client.drop_cursor("orders", "audit")
            assert await client.cursors("orders") == {}
            with pytest.raises(InvalidArgument, match="has no cursor"):
                await client.reader("orders").commit()
            with pytest.raises(InvalidArgument, match="not a cursor name"):
                client.reader("orders", cursor="a b")

    run(scenario)


def test_a_reader_finds_a_queue_that_was_made_again():
    async def scenario(cluster):
        cluster.create_queue("orders")
        async with cluster.client() as client:
            await client.send("orders", b"old")
            reader = client.reader("orders")
            await anext(reader)
            cluster.delete_queue("orders")
            cluster.create_queue("orders")
            with pytest.raises(QueueNotFound):
                await anext(reader)
            await client.send("orders", b"new")
            assert (await anext(client.reader("orders"))).body == b"new"

    run(scenario)
