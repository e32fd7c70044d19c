"""Concurrent opens and closes of a consumer, and the errors of calls that settle in several requests."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from fake_server import K, run
from support.server_world import ServerCluster

from raftq.client.consuming import prefetch, settle
from raftq.errors import AccessDenied, RaftqError, SessionExpired, StaleReceipt, Timeout


@asynccontextmanager
async def filled(cluster, count=20, **options):
    cluster.create_queue("q", partitions=len(cluster.groups), **options)
    async with cluster.client(timeout=2) as client:
        await client.send_many("q", [b"x"] * count, keys=[b"%d" % each for each in range(count)])
        yield client


def receipts(messages):
    return sorted(message.receipt for message in messages)


@pytest.mark.parametrize("method", ["ack", "nack", "extend"])
def test_one_unknown_part_makes_the_call_unknown(method):
    async def scenario(cluster):
        async with filled(cluster) as client:
            messages = await client.receive("q", max_messages=20)
            expected = receipts(messages)
            cluster.n1.refuse[K.SETTLE] = [AccessDenied(), *[Timeout()] * 1_000]
            cluster.loop.call_soon(messages.clear)
            with pytest.raises(RaftqError) as raised:
                await getattr(client, method)(messages, *([5] if method == "extend" else []))
            assert (raised.value.outcome, sorted(raised.value.failed)) == ("unknown", expected)

    run(scenario, groups=2)


@pytest.mark.parametrize("is_flush", [False, True])
def test_an_outage_hides_no_stale_ack(is_flush, monkeypatch, caplog):
    monkeypatch.setattr(settle, "MAX_ACK_RANGES", 2)

    async def scenario(cluster):
        async with filled(cluster) as client, client.consumer("q", prefetch=20) as consumer:
            messages = [await anext(consumer) for _ in range(20)][::-1]
            stale = next(each for each in messages if each.partition == 0)
            cut_off = [each for each in messages if each.partition == 1]
            await client.ack(stale)
            cluster.move_leader(2, None)
            for message in messages if is_flush else ():
                await message.ack()
            with pytest.raises(RaftqError, match="no leader") as raised:
                await (consumer.flush() if is_flush else client.ack(messages))
            assert sorted(raised.value.failed) == receipts([stale, *cut_off])
        assert (f"closed with {len(cut_off)} unconfirmed acks" in caplog.text) == is_flush

    run(scenario, groups=2)


def test_an_ack_that_is_stale_after_its_own_lost_response_is_unknown():
    async def scenario(cluster):
        async with filled(cluster, 1) as client, client.consumer("q", reconnect=True) as consumer:
            await (await anext(consumer)).ack()
            cluster.n1.delay[K.SETTLE] = 100
            cluster.loop.call_later(10, cluster.n1.delay.clear)
            with pytest.raises(StaleReceipt) as raised:
                await consumer.flush()
            assert raised.value.outcome == "unknown"

    run(scenario)


def test_an_ack_is_unknown_if_its_session_expires_before_the_retry():
    async def scenario(cluster):
        async with filled(cluster, 1) as client:
            [message] = await client.receive("q")
            cluster.n1.refuse[K.SETTLE] = [Timeout(), SessionExpired(), SessionExpired()]
            with pytest.raises(StaleReceipt) as raised:
                await message.ack()
            assert raised.value.outcome == "unknown"

    run(scenario)


def test_a_consumer_that_is_closed_while_it_opens_stays_closed():
    async def scenario(cluster):
        async with filled(cluster) as client:
            consumer = client.consumer("q")
            await asyncio.gather(consumer.open(), consumer.close())
            await asyncio.sleep(1)
            assert await anext(consumer, None) is None
            assert len(await client.receive("q", max_messages=20)) == 20

    run(scenario)


def test_two_opens_leave_no_task_behind():
    async def scenario(cluster):
        async with filled(cluster) as client:
            consumer = client.consumer("q")
            await asyncio.gather(consumer.open(), consumer.open())
        await asyncio.sleep(1)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run(scenario)


def test_a_second_close_waits_for_the_acks_of_the_first():
    async def scenario(cluster):
        async with filled(cluster, 1) as client:
            consumer = await client.consumer("q").open()
            await (await anext(consumer)).ack()
            await asyncio.gather(consumer.close(), client.close())
        async with cluster.client() as client:
            assert await client.receive("q", wait=5) == []

    run(scenario)


def test_nacks_by_key_do_not_each_read_the_whole_buffer(monkeypatch):
    reads = []
    key_of = prefetch._delivery_key
    monkeypatch.setattr(prefetch, "_delivery_key", lambda each: reads.append(1) or key_of(each))

    async def scenario(cluster):
        async with filled(cluster, 100, ordering="key") as client, client.consumer("q", prefetch=100) as consumer:
            messages = [await anext(consumer) for _ in range(50)]
            await asyncio.gather(*(message.nack(delay=60) for message in messages))

    run(scenario)
    assert 50 <= len(reads) <= 200


def test_a_lease_call_lists_the_handles_that_a_failed_group_has_left(monkeypatch):
    async def scenario(client):
        await client.create_queue("q", partitions=2)
        await client.send_many("q", [b"x"] * 10, keys=[b"%d" % each for each in range(10)])
        leases = await client.lease("q", max_messages=10)
        groups = [lease.message.receipt.group for lease in leases]
        handles = [lease.handle for lease in leases]
        call = client._router.call

        async def refuse_first(request, seconds, *, group=None, **options):
            if group == groups[0]:
                raise AccessDenied
            return await call(request, seconds, group=group, **options)

        with monkeypatch.context() as patch:
            patch.setattr(client._router, "call", refuse_first)
            with pytest.raises(AccessDenied) as raised:
                await client.ack_leases("q", handles)
        assert 0 < len(raised.value.failed) < 10
        await client.ack_leases("q", [handles[position] for position in raised.value.failed])
        assert (await client.describe_queue("q")).in_flight == 0

    with ServerCluster("n1", groups=2) as world:
        world.carry_out(scenario)
