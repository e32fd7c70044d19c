"""Producers that open at a minimum sequence number, on simulated nodes that crash."""

import asyncio

import pytest
from support.server_world import CLIENT_PORT, NAMES, ServerCluster

from raftq.client.partitions import Columns, PartitionClient


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(3))
def test_a_writer_resumes_exactly_while_leaders_crash(seed):
    async def scenario(client):
        await client.create_queue("q")
        queue = await client.queue_info("q")
        for version in range(1, 9):
            base = version << 32
            for stop in (4, 10):  # The first attempt is abandoned with batches in flight.
                writer = await client.writer(queue, 0, "job", min_sequence=base)
                for row in range(writer.first_sequence - base, stop):
                    await writer.ready()
                    writer.write(Columns([b"%d" % (10 * version + row)]))
                    await asyncio.sleep(0.0003)
                    written.append(row)
            await writer.flush()
        late = await client.writer(queue, 0, "job", min_sequence=1 << 32)
        assert (late.first_sequence, late.previous_offset) == (base + 10, 79)
        return [int(message.body) async for message in client.reader("q", follow=False)]

    written = []
    with ServerCluster(groups=1, seed=seed) as world:
        url = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in NAMES)
        client = PartitionClient(url, outside=world.client_environment)
        task = world.client_process.spawn(scenario(client))
        for rows in range(3 + seed, 70, 17):
            world.until(lambda rows=rows: len(written) >= rows or task.done(), 60)
            leader = world.leader(1)
            world.kill(leader)
            world.start(leader)
        world.until(task.done, 60)
        assert task.result() == list(range(10, 90))
        world.until(lambda: world.digests_agree(1))


def test_a_writer_keeps_batches_in_flight_for_longer_than_its_timeout():
    async def scenario(client):
        writer = await client.writer(await client.queue_info("q"), 0, "job")
        for _ in range(400):
            await writer.ready()
            writer.write(Columns([b"old"], times=1))
        await writer.flush()
        return (await client.describe_queue("q")).ready

    with ServerCluster(groups=1) as world:
        world.connect().create("q")
        world.run(2)
        url = "raftq://" + ",".join(f"{name}:{CLIENT_PORT}" for name in NAMES)
        client = PartitionClient(url, outside=world.client_environment, timeout=0.03)
        task = world.client_process.spawn(scenario(client))
        world.until(task.done, 60)
        assert task.result() == 400
