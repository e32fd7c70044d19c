"""Work that nodes must not do, counted on simulated nodes."""

import asyncio
from random import Random

import pytest
from support.server_world import NAMES, ServerCluster

from raftq.log.host.group import Group
from raftq.log.host.tuning import Tuning
from raftq.log.storage.group_log import GroupLog


@pytest.fixture
def world():
    with ServerCluster(groups=1, tuning=Tuning(snapshot_apply_cost=500)) as world:
        world.led = world.group(world.leader(1), 1)
        yield world


async def drain_priorities(client):
    await client.create_queue("jobs", partitions=1, priorities=5)
    bodies = [b"%d" % number for number in range(1_000)]
    await client.send_many("jobs", bodies, priority=Random(1).choices(range(5), k=1_000))
    for _ in range(2):
        messages = await client.receive("jobs", max_messages=500)
        assert len(messages) == 500
        assert all(message.body == bodies[message.offset] for message in messages)
        await client.ack(messages)


def test_a_scattered_delivery_reads_each_batch_once(world, monkeypatch):
    reads, batches = [], GroupLog.batches
    monkeypatch.setattr(GroupLog, "batches", lambda *args: reads.append(1) or batches(*args))
    world.carry_out(drain_priorities)
    assert 2 <= len(reads) <= 6


def test_expensive_entries_cause_a_snapshot_at_one_index_everywhere(world):
    world.carry_out(drain_priorities)
    world.run(1)
    (index,) = {world.group(name, 1).log.snapshot.index for name in NAMES}
    assert index > 0


def test_an_ack_and_the_next_delivery_share_an_entry(world):
    async def scenario(client):
        await client.create_queue("jobs", partitions=1)
        await client.send_many("jobs", [b"x"] * 100)
        before = world.led.applied_index
        async with client.consumer("jobs", prefetch=1) as consumer:
            for _ in range(100):
                await (await anext(consumer)).ack()
        assert 100 <= world.led.applied_index - before < 125

    world.carry_out(scenario)


def test_close_deadlines_share_a_tick(world):
    async def scenario(client):
        await client.create_queue("jobs", partitions=1)
        await client.send_many("jobs", [b"x"] * 500, delay=[1 + n / 1_000 for n in range(500)])
        before = world.led.applied_index
        await asyncio.sleep(1.55)
        assert world.led.applied_index - before <= 55
        assert len(await client.receive("jobs", max_messages=500, wait=0)) == 500

    world.carry_out(scenario)


def test_a_long_log_is_replayed_over_several_turns(world, monkeypatch):
    async def scenario(client):
        await client.create_queue("jobs", partitions=1)
        for _ in range(200):
            await client.send("jobs", b"x")

    def counted(group):
        before = group.applied_index
        turn(group)
        applied.append(group.applied_index - before)

    world.carry_out(scenario)
    applied, turn = [], Group.iterate
    monkeypatch.setattr(Group, "iterate", counted)
    follower = next(name for name in NAMES if name != world.leader(1))
    world.kill(follower)
    world.start(follower)
    world.until(lambda: sum(applied) > 200)
    assert max(applied) < 100


def test_a_small_receive_gets_an_excerpt_of_a_large_batch(world):
    async def scenario(client):
        await client.create_queue("jobs", partitions=1, priorities=2)
        sent = [(b"%100d" % n, b"k%d" % n, {"n": n}) for n in range(1_000)]
        bodies, keys, headers = map(list, zip(*sent, strict=True))
        await client.send_many("jobs", bodies, keys=keys, headers=headers, priority=[0, 1] * 500)
        few = await client.receive("jobs", max_messages=12)
        rest = await client.receive("jobs", max_messages=1_000)
        assert len(few[0].source.batch.data) < 5_000 < len(rest[0].source.batch.data)
        messages = sorted(few + rest, key=lambda message: message.offset)
        assert [(each.body, each.key, each.headers) for each in messages] == sent
        assert len({each.source.time_us(each.offset) for each in messages}) == 1

    world.carry_out(scenario)


def test_ended_delays_count_towards_a_snapshot(world):
    async def scenario(client):
        await client.create_queue("jobs", partitions=1)
        await client.send_many("jobs", [b"x"] * 600, delay=[5 + n / 1_000 for n in range(600)])

    world.carry_out(scenario)
    assert world.led.log.snapshot.index == 0
    world.run(7)
    assert world.led.log.snapshot.index > 0


def test_one_read_serves_adjacent_ranges_and_only_its_edges_are_cut(world, monkeypatch):
    bodies = [b"%100d" % n for n in range(2_010)]
    reads, batches = [], GroupLog.batches

    async def scenario(client):
        await client.create_queue("jobs", partitions=1, backoff=None)
        await client.send_many("jobs", bodies[:1_000])
        for body in bodies[1_000:1_010]:
            await client.send("jobs", body)
        await client.send_many("jobs", bodies[1_010:])
        await client.ack(await client.receive("jobs", max_messages=995))
        await client.nack(await client.receive("jobs", max_messages=10), delay=0)
        monkeypatch.setattr(GroupLog, "batches", lambda *args: reads.append(1) or batches(*args))
        messages = await client.receive("jobs", max_messages=20)
        assert [each.body for each in messages] == bodies[995:1_015]
        assert [each.delivery_count for each in messages] == [2] * 10 + [1] * 10
        assert [messages[edge].source.batch.header.count for edge in (0, -1)] == [5, 5]

    world.carry_out(scenario)
    assert len(reads) == 1
