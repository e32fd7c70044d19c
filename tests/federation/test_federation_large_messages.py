"""A message that is too large fails alone."""

import asyncio

import pytest
from federation_world import bodies, numbered, simulated, take_all

from raftq import MessageTooLarge


@simulated
async def test_a_limit_that_changes_under_an_open_producer(world, client):
    await client.create_queue("q", clusters=["a", "b"], max_message_bytes=2000)
    async with client.producer("q", linger=1) as producer:
        await client.update_queue("q", max_message_bytes=1000)
        sent = [*numbered(9), bytes(1500), *numbered(20, 9)]
        receipts = [await producer.submit(body) for body in sent]
        with pytest.RaisesGroup(MessageTooLarge):
            await producer.flush()
        assert [at for at, each in enumerate(receipts) if each.exception()] == [9]
        assert sorted(bodies(await take_all(client))) == sorted(numbered(20))
        with pytest.raises(MessageTooLarge):
            await producer.submit(bytes(1500))


@simulated
async def test_no_call_overtakes_a_submit_that_looks_up_a_raised_limit(world, client):
    await client.create_queue("q", clusters=["a", "b"], max_message_bytes=2000)
    async with client.producer("q") as producer:
        await client.update_queue("q", max_message_bytes=9000)
        submits = [producer.submit(body, key=b"k") for body in (b"1" * 5000, b"2")]
        await asyncio.gather(*submits, producer.send(b"3", key=b"k"))
    assert [body[:1] for body in bodies(await take_all(client))] == [b"1", b"2", b"3"]
