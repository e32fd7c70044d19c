"""Stored positions and job ids after a restore, and the searches that look at a queue's newest messages."""

import asyncio

import pytest
from support.going_back import play
from support.restored_backups import back_up

import raftq
from raftq.base.jumps import LAST_FLOOR
from raftq.client.internal.message_walk import MessageWalker
from raftq.client.internal.stored_messages import StoredBodies
from raftq.errors import JobNotFound
from raftq.gateway.sqs.sqs_message import sequence_number
from raftq.jobs import Jobs
from raftq.jobs.calls import message_names
from raftq.jobs.calls.census import SuccessSearch
from raftq.jobs.calls.message_names import sqs_id_at
from raftq.jobs.calls.scan import JobScan


def test_cancelling_a_lost_reminder_spares_the_later_ones(raftq_cluster):
    def schedule(body):
        receipt = client.send("reminders", body, delay="7d")
        return receipt.partition, receipt.offset

    with raftq.Client(raftq_cluster.url) as client:
        client.create_queue("reminders")
        alice = schedule(b"Alice")
        go_back = back_up(raftq_cluster.url)
        lost = [schedule(b"Bob"), schedule(b"Beth")]
    for name in (b"Carol", b"Dave"):
        go_back()
        with raftq.Client(raftq_cluster.url) as client:
            new = schedule(name)
            assert client.cancel("reminders", lost) == 0
            assert client.message_status("reminders", [new])[0].state == "delayed"
            assert client.cancel("reminders", [alice]) == 1
            lost.append(new)


def test_the_id_of_a_lost_job_finds_nothing(raftq_cluster):
    def application():
        jobs = Jobs(raftq_cluster.url)
        return jobs, jobs.task(name="remind")(lambda _name: None).using(delay="1d")

    async def find(text):
        async with raftq.AsyncClient(raftq_cluster.url) as client:
            return await message_names.find_job(client, text, None)

    jobs, remind = application()
    alice = remind.enqueue("Alice").id
    go_back = back_up(raftq_cluster.url)
    bob = remind.enqueue("Bob").id
    jobs.close()
    go_back()
    jobs, remind = application()
    try:
        carol = remind.enqueue("Carol").id
        with pytest.raises(JobNotFound):
            jobs.get(bob)
        with pytest.raises(JobNotFound):
            asyncio.run(find(bob))
        assert asyncio.run(find(carol)).id == carol
        assert jobs.get(alice).cancel()
        assert jobs.get(carol).cancel()
    finally:
        jobs.close()


async def around_a_jump(world):
    """Two finished messages before a jump, and one after it."""
    client = world.client
    await client.create_queue("q", partitions=1)
    await client.send_many("q", [b"a", b"b"], keys=[b"k", b"k"])
    await world.copy()
    await world.go_back()
    new = await client.send("q", b"c", key=b"k")
    while messages := await client.receive("q", wait=1):
        await client.ack(messages)
    return new.offset


def test_the_newest_messages_reach_back_over_a_jump():
    async def scenario(world):
        new = await around_a_jump(world)
        walker = await MessageWalker.open(world.client, "q")
        assert await walker.retained(0, newest=2) == range(1, new + 1)
        assert [(row.start, row.stop) for row in await walker.finished(0, range(new + 1))] == [(0, 2), (new, new + 1)]
        stored = StoredBodies(world.client, "q", 0)
        retained, jumps = await stored.extent()
        keyed = await stored.with_keys(retained[1:], jumps, bytes_max=10_000)
        assert keyed == [(1, b"k", b"b"), (new, b"k", b"c")]
        identity = await message_names._sqs_identity(world.client, "q")
        for offset, found in (0, (0, 0)), (new, (0, new)), (2, None):
            assert await message_names.recent_position(world.client, "q", sqs_id_at(identity, 0, offset)) == found

    play(scenario)


def test_a_search_for_successes_takes_no_steps_through_a_jump():
    async def scenario(world):
        await around_a_jump(world)
        search = SuccessSearch(JobScan(world.client), "q")
        assert len([step async for step in search.steps()]) == 2
        assert (search.examined, search.is_complete) == (3, True)

    play(scenario)


def test_sequence_numbers_keep_their_width():
    numbers = [sequence_number(7, offset) for offset in (0, 10**15 - 1, 10**15, LAST_FLOOR)]
    assert numbers == sorted(numbers)
    assert {len(number) for number in numbers} == {20}
