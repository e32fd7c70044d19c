"""What users are told when something cannot be done: the right error, in their own words."""

import asyncio

import pytest
from support.server_world import NAMES, ServerCluster

from raftq.broker.server import metadata_view
from raftq.errors import InvalidArgument, MessageTooLarge, NoQuorum, QueueFull, QueueNotFound


@pytest.mark.parametrize("pause", [0, 1])
def test_without_a_majority_questions_end_as_sends_do(pause):
    """Every node knows why a queue stands still. Which queues exist, and what one holds, is a leader's to say."""

    async def scenario(client):
        with pytest.raises(NoQuorum, match="possibly incomplete"):
            await client.list_queues()
        (reason, *_) = await client.why("q")
        assert reason.code == "no_leader"
        for ask in (client.describe_queue, client.purge_queue, lambda name: client.send(name, b"x")):
            with pytest.raises(NoQuorum, match="bring nodes back"):
                await ask("q")

    with ServerCluster() as world:
        world.connect().create("q", partitions=3)
        world.kill("n2")
        world.kill("n3")
        world.run(pause)
        world.carry_out(scenario, timeout=2.0)


def test_queues_are_named_by_their_names():
    """Groups know them by number; whoever asks, at whatever node, knows only the name."""

    async def scenario(client):
        async def says(error, asked):
            with pytest.raises(error) as caught:
                await asked
            assert "queue 'small'" in str(caught.value)

        waiting = asyncio.ensure_future(client.receive("small", wait=60.0))
        await client.subscribe("small", "other")
        await client.send_many("small", [b"1", b"2"])
        await client.ack(await waiting)
        await says(QueueFull, client.send("small", b"3"))
        await says(InvalidArgument, client.purge_queue("small", subscription="missing"))

    with ServerCluster() as world:
        queue = world.connect().create("small", max_messages=2, max_message_bytes=10)
        world.carry_out(scenario, timeout=1.0)
        for name in NAMES:
            client = world.connect(name)
            with pytest.raises(MessageTooLarge, match="queue 'small' allows 10"):
                client.publish(queue, [b"x" * 11])
        client.control(do="delete_queue", name="small", force=True)
        world.run(0.1)  # Every node hears of it.
        for name in NAMES:
            with pytest.raises(QueueNotFound, match="queue 'small' was not found: the queue was del"):
                world.connect(name).publish(queue, [b"x"])


def test_names_of_deleted_queues_are_not_kept_for_ever(monkeypatch):
    monkeypatch.setattr(metadata_view, "DELETED_NAMES_MAX", 2)
    with ServerCluster("n1") as world:
        client = world.connect()
        numbers = [client.create(f"q{number}")["id"] for number in range(4)]
        for number in range(4):
            client.control(do="delete_queue", name=f"q{number}", force=False)
        told = [world.nodes["n1"].metadata.name_queues(f"queue {number}") for number in numbers]
        assert told == [f"queue {numbers[0]}", f"queue {numbers[1]}", "queue 'q2'", "queue 'q3'"]


@pytest.mark.parametrize("timers_early_by", [0, 0.0002])
def test_all_sends_waiting_on_a_full_queue_fail_with_queue_full(monkeypatch, timers_early_by):
    """The first one's number is a hole then, which is no answer for those behind it."""
    sleep = asyncio.sleep

    def early_sleep(seconds):
        return sleep(seconds - timers_early_by if seconds > 0.001 else seconds)

    monkeypatch.setattr(asyncio, "sleep", early_sleep)

    async def scenario(client):
        await client.send("full", b"first")
        waiting = []
        for number in range(6):
            waiting.append(asyncio.ensure_future(client.send("full", b"%d" % number)))
            await asyncio.sleep(0.1)
        errors = await asyncio.gather(*waiting, return_exceptions=True)
        assert {(type(error), error.outcome) for error in errors} == {(QueueFull, "not_applied")}

    with ServerCluster() as world:
        world.connect().create("full", max_messages=1)
        world.carry_out(scenario, timeout=3.0)


def test_batches_become_smaller_where_limits_do():
    """A batch above the limit never fits, however empty the queue is."""

    async def scenario(client):
        async def send_all():
            sent = [client.send("q", b"%d" % number) for number in range(20)]
            return await asyncio.gather(*sent, return_exceptions=True)

        async def drain():
            while True:
                await client.ack(await client.receive("q", max_messages=100, wait=1.0))

        draining = asyncio.ensure_future(drain())
        await client.send("q", b"first")
        await client.update_queue("q", max_messages=5)
        assert [receipt.offset for receipt in await send_all()] == list(range(1, 21))
        draining.cancel()

    with ServerCluster() as world:
        world.connect().create("q", partitions=1)
        world.carry_out(scenario, timeout=2.0)
