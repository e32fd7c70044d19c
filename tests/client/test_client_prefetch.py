"""How much a consumer fetches ahead."""

import asyncio
from contextlib import suppress

import pytest
from fake_server import FakeCluster, K, run

from raftq import InvalidArgument
from raftq.base import batch
from raftq.base.wire import frames, read_requests, requests
from raftq.client.transport.connection import Connection


@pytest.mark.parametrize("quick", [0, 300])
def test_slow_jobs_spread_over_workers_that_start_later(quick):
    async def work(cluster, delay, done):
        await asyncio.sleep(delay)
        async with cluster.client() as client, client.consumer("jobs") as consumer:
            async for message in consumer:
                if message.body == b"slow":
                    await asyncio.sleep(10)
                    done.append(delay)
                await message.ack()

    async def scenario(cluster):
        cluster.create_queue("jobs")
        async with cluster.client() as client:
            await client.send_many("jobs", [b"quick"] * quick + [b"slow"] * 12)
        done = []
        workers = asyncio.gather(*(work(cluster, delay, done) for delay in range(4)))
        await asyncio.sleep(36)
        assert sorted(done) == sorted([0, 1, 2, 3] * 3)
        workers.cancel()
        await asyncio.gather(workers, return_exceptions=True)

    run(scenario)


def test_quick_jobs_arrive_in_large_batches():
    async def scenario(cluster):
        cluster.create_queue("jobs")
        async with cluster.client() as client, client.consumer("jobs") as consumer:
            await client.send_many("jobs", [b"x"] * 10_000)
            deliveries = set()
            for _ in range(10_000):
                message = await anext(consumer)
                deliveries.add(message.receipt.delivery)
                await message.ack()
            assert len(deliveries) < 35

    run(scenario)


@pytest.mark.parametrize(("prefetch", "are_singles"), [(None, True), (600, True), (None, False)])
def test_a_consumer_of_singles_sends_its_next_receive_before_it_handles_the_last(prefetch, are_singles, monkeypatch):
    write, stored, requested, ahead = Connection._write, FakeCluster.stored, [], []

    def as_merged_singles(self, group, result):
        reply = stored(self, group, result)
        single = batch.encode([b"x"], queue=batch.read_header(reply.batches[0].data).queue, partition=0)
        offsets = [offset for item in reply.items() for offset in range(item.start, item.stop)]
        rows = [read_requests.StoredBatch(0, offset, 1, single) for offset in offsets]
        return reply._replace(batches=read_requests.merged_batches(0, rows))

    def recording(self, vectors):
        written = memoryview(b"".join(self._corked + vectors))
        while written:
            length, _, kind, _, _ = frames.HEADER.unpack_from(written)
            if kind == K.RECEIVE:
                receive = requests.decode_receive(written[frames.HEADER_BYTES : 4 + length])
                requested.append(0 if receive.notify_only else receive.max_messages)
            written = written[4 + length :]
        write(self, vectors)

    async def scenario(cluster):
        cluster.create_queue("jobs")
        async with cluster.client() as client:
            await client.send_many("jobs", [b"x"] * 10_000)
            async with client.consumer("jobs", prefetch=prefetch) as consumer:
                for handled in range(1, 8_000):
                    await (await anext(consumer)).ack()
                    ahead.append(sum(requested) - handled)
                assert max(ahead) <= consumer.prefetch
                assert (min(ahead[4_000:]) >= consumer.prefetch // 2 - 1) == are_singles

    monkeypatch.setattr(Connection, "_write", recording)
    if are_singles:
        monkeypatch.setattr(FakeCluster, "stored", as_merged_singles)
    run(scenario)


@pytest.mark.parametrize(("turn_us", "turns"), [(0, 10), (5_000, 4), (50_000, 1)])
def test_other_tasks_get_the_event_loop_for_as_long_as_the_handler_had_it(turn_us, turns):
    async def keep_busy(loop, taken):
        for turn in range(20):
            loop.now += turn_us
            taken.append(turn)
            await asyncio.sleep(0)

    async def scenario(cluster):
        loop, taken = asyncio.get_running_loop(), []
        cluster.create_queue("jobs")
        async with cluster.client() as client:
            await client.send_many("jobs", [b"x"] * 3)
            async with client.consumer("jobs", prefetch=3) as consumer:
                await anext(consumer)
                loop.now += 20_000
                busy = asyncio.create_task(keep_busy(loop, taken))
                await anext(consumer)
                assert len(taken) == turns
                await busy

    run(scenario)


def test_prefetch_is_bounded_by_bytes_but_never_starves_the_application():
    async def scenario(cluster):
        cluster.create_queue("jobs", partitions=4)
        async with cluster.client() as client:
            for number in range(50):
                await client.send("jobs", bytes(10_000), key=b"%d" % number)
            async with client.consumer("jobs", prefetch=1_000, prefetch_bytes="100kB") as consumer:
                await asyncio.sleep(5)
                assert 4 <= cluster.describe("jobs")["in_flight"] <= 11
                await client.ack([await anext(consumer) for _ in range(40)])
            async with client.consumer("jobs", prefetch_bytes=1) as consumer:
                await client.ack([await anext(consumer) for _ in range(10)])
            assert cluster.describe("jobs")["settled"] == 50
            with pytest.raises(InvalidArgument, match="prefetch_bytes"):
                client.consumer("jobs", prefetch_bytes=0)

    run(scenario, groups=2)


@pytest.mark.parametrize("auto_ack", [False, True])
def test_a_caller_that_never_waits_gets_messages_while_it_holds_others(auto_ack):
    async def scenario(cluster):
        cluster.create_queue("jobs")
        got = []
        async with cluster.client() as client, client.consumer("jobs", auto_ack=auto_ack) as jobs:
            await client.send_many("jobs", [b"x"] * 20)
            for _ in range(12):
                await asyncio.sleep(1)
                with suppress(TimeoutError):
                    async with asyncio.timeout(0):
                        got.append(await anext(jobs))
        assert [each.delivery_count for each in got[:3]] == [1] * 3

    run(scenario)
