"""A federated send keeps its own arguments, fault and outcome, and shares its lookups with concurrent ones."""

import asyncio
from contextlib import nullcontext
from unittest.mock import patch

import pytest
from federation_world import bodies, numbered, simulate, take_all

import raftq
from raftq.federation.clusters.registry_cache import Registry
from raftq.federation.member_client import MemberClient
from raftq.federation.part_producer import PartProducer
from raftq.federation.part_subscriptions import PartSubscriptions


def counting(kind, method):
    return patch.object(kind, method, autospec=True, side_effect=getattr(kind, method))


@pytest.mark.parametrize("linger", [None, 0.1])
def test_a_send_takes_its_arguments_at_the_call(linger, monkeypatch):
    monkeypatch.setattr("raftq.federation.federated_producer.BUFFER_BYTES", 1)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        body, headers, keys, delays = bytearray(), {}, [None], [0]
        async with world.client() as new, new.producer("q", linger=linger) as producer:
            calls = [
                lambda: producer.submit(body, key=keys[0], headers=headers),
                lambda: producer.send(body, key=keys[0], headers=headers),
                lambda: producer.send_many([body], keys=keys, headers=[headers], delay=delays),
                lambda: new.send("q", body, key=keys[0], headers=headers),
                lambda: new.send_many("q", [body], keys=keys, headers=headers, delay=delays),
            ]
            tasks = []
            for value, call in zip(numbered(10), calls * 2, strict=True):
                body[:] = headers["value"] = keys[0] = value
                tasks.append(asyncio.create_task(call()))
                await asyncio.sleep(0)
            body[:] = headers["value"] = keys[0] = b"later"
            delays[0] = 3600
            await asyncio.gather(*tasks)
        stored = [(each.body, each.key, each.headers["value"]) for each in await take_all(client)]
        assert sorted(stored) == [(value,) * 3 for value in numbered(10)]

    simulate(scenario, members="ab")


def test_a_refused_message_fails_no_neighbor():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], ordering="timestamp")
        async with world.client() as new, new.producer("q", linger=0.1) as producer:
            await producer.send_many(numbered(2))
            await client.update_queue("q", max_message_bytes=2000)
            good = [await producer.submit(body, delay=None) for body in numbered(5, 2)]
            large = await producer.submit(bytes(3000), delay=None)
            delayed = await producer.submit(b"delayed", delay=5)
            good.append(await producer.submit(b"5", delay=None))
            with pytest.raises(ExceptionGroup):
                await producer.flush()
        assert [each.exception() for each in good] == [None] * 4
        assert isinstance(large.exception(), raftq.MessageTooLarge)
        assert isinstance(delayed.exception(), raftq.InvalidArgument)
        assert (await client.describe_queue("q")).depth == 6

    simulate(scenario, members="ab")


def test_open_producers_follow_a_raised_limit():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], max_message_bytes=2000)
        async with world.client() as new, new.producer("q") as producer:
            await producer.send_many(numbered(4))
            await client.update_queue("q", max_message_bytes=4000)
            await new.send_many("q", [bytes(3000)] * 4)
            await client.update_queue("q", max_message_bytes=6000)
            await producer.submit(bytes(5000))
        assert (await client.describe_queue("q")).depth == 9

    simulate(scenario, members="ab")


@pytest.mark.parametrize("flush", [True, False])
def test_close_counts_only_the_messages_of_a_lost_cluster(caplog, flush):
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        new = world.client(timeout=3)
        keys = numbered(20)
        is_lost = [each.cluster == "b" for each in await new.send_many("q", keys, keys=keys)]
        producer = await new.producer("q").open()
        world.power_loss("b")
        receipts = [await producer.submit(key, key=key) for key in keys]
        await asyncio.sleep(0.5)
        with pytest.raises(ExceptionGroup) if flush else nullcontext():
            await new.close(flush=flush)
        assert [each.exception() is not None for each in receipts] == is_lost
        assert caplog.text.count("submitted to") == 1
        assert f" {sum(is_lost)} messages submitted to 'q' failed" in caplog.text

    simulate(scenario, members="ab")


def test_close_stores_what_every_producer_has_buffered():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"])
        new = world.client()
        producers = await asyncio.gather(*(new.producer("q", linger=5).open() for _ in range(4)))
        for producer, body in zip(producers, numbered(4), strict=True):
            await producer.submit(body)
        await new.close()
        assert list(new._resources.producers) == []
        assert sorted(bodies(await take_all(client))) == numbered(4)

    simulate(scenario, members="ab")


def test_concurrent_first_calls_share_their_openings():
    async def scenario(world, client):
        await client.create_queue("q", clusters=["a", "b"], max_message_bytes=2000)
        new = world.client()
        with counting(Registry, "fetch") as fetches, counting(PartProducer, "open") as openings:
            await asyncio.gather(*(new.send("q", body) for body in numbered(100)))
        assert (fetches.call_count, openings.call_count) == (1, 2)
        await client.subscribe("q", "new")
        with counting(PartSubscriptions, "_check") as checks:
            await asyncio.gather(*(new.receive("q", subscription="new") for _ in range(10)))
        assert checks.call_count == 1
        async with new, new.producer("q") as producer:
            with counting(MemberClient, "current_queue") as lookups:
                submits = [producer.submit(bytes(3000)) for _ in range(50)]
                errors = await asyncio.gather(*submits, return_exceptions=True)
        assert set(map(type, errors)) == {raftq.MessageTooLarge}
        assert lookups.call_count == 4  # In both clusters: for the first call, and for all behind it.

    simulate(scenario, members="ab")


@pytest.mark.parametrize("flush", [True, False])
def test_freed_space_wakes_only_the_submitters_that_fit(monkeypatch, flush):
    monkeypatch.setattr("raftq.federation.federated_producer.BUFFER_BYTES", 1)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        new = world.client()
        producer = await new.producer("q").open()
        submits = [asyncio.create_task(producer.submit(body, key=b"k")) for body in numbered(6)]
        await asyncio.sleep(0)
        submits[1].cancel()
        await submits[3]
        assert [submits[at].result().result().offset for at in (0, 2)] == [0, 1]
        await new.close(flush=flush)
        refused = await asyncio.gather(*submits[4:], return_exceptions=True)
        assert set(map(type, refused)) == {raftq.InvalidArgument}

    simulate(scenario, members="ab")


@pytest.mark.parametrize("linger", [None, 0.1])
def test_sends_behind_a_full_buffer_end_within_their_timeout(monkeypatch, linger):
    monkeypatch.setattr("raftq.federation.federated_producer.BUFFER_BYTES", 1)
    monkeypatch.setattr("raftq.client.producing.producer.BUFFER_BYTES", 1)

    async def scenario(world, client):
        await client.create_queue("q", clusters=["a"])
        async with world.client(timeout=3) as new, new.producer("q", linger=linger) as producer:
            await producer.send(b"")
            world.power_loss("a")
            async with asyncio.timeout(4.5):
                results = await asyncio.gather(*map(producer.send, numbered(6)), return_exceptions=True)
        assert [each.outcome for each in results[1:]] == ["not_applied"] * 5

    simulate(scenario, members="ab")
