"""A queue is deleted, and another one gets its name, while clients go on."""

import asyncio

import pytest
from support.server_world import CLIENT_PORT, NAMES

from raftq.client.client import AsyncClient
from raftq.errors import InvalidArgument, QueueNotFound


async def make_again(client, name, **options):
    """By somebody else: what the client knows is not told."""
    known = client._router._queues.get(name)
    await client.delete_queue(name, force=True)
    await client.create_queue(name, **options)
    client._router._queues[name] = known


def test_receive_finds_a_recreated_queue(world):
    async def scenario(client):
        await client.create_queue("plain")
        assert await client.receive("plain") == []
        async with client.transaction() as tx:
            assert await tx.receive("plain") == []
        await make_again(client, "plain")
        async with client.transaction() as tx:
            assert await tx.receive("plain") == []
        await make_again(client, "plain")
        await client.send("plain", b"new")
        (message,) = await client.receive("plain", wait=1.0)
        assert message.body == b"new"

    world.carry_out(scenario)


def test_a_waiting_receive_fails_promptly_when_its_queue_is_deleted(world):
    async def scenario(client):
        await client.create_queue("waited-for")
        loop = asyncio.get_running_loop()
        waiting = loop.create_task(client.receive("waited-for", wait=60.0))
        await asyncio.sleep(1.0)
        await client.delete_queue("waited-for")
        begun = loop.time()
        with pytest.raises(QueueNotFound):
            await waiting
        assert loop.time() - begun < 5.0

    world.carry_out(scenario)


def test_letters_do_not_go_where_they_would_be_late(world):
    async def scenario(client):
        await client.create_queue("by-time", ordering="timestamp")
        with pytest.raises(InvalidArgument, match="they would be late"):
            await client.create_queue("jobs", dead_letter_queue="by-time")

    world.carry_out(scenario)


def test_priority_applies_within_one_receive_on_a_queue_ordered_by_key(world):
    async def scenario(client):
        await client.create_queue("urgent-keys", ordering="key", priorities=2)
        for number in range(6):
            await client.send("urgent-keys", b"%d" % number, key=b"%d" % (number % 3))
        await client.send("urgent-keys", b"urgent", key=b"u", priority=1)
        await client.send("urgent-keys", b"behind 0", key=b"0", priority=1)
        found = await client.receive("urgent-keys", max_messages=10, wait=1.0)
        bodies = [message.body for message in found]
        assert bodies[0] == b"urgent"
        assert [body for body in bodies if body in {b"0", b"3", b"behind 0"}] == [b"0", b"3", b"behind 0"]

    world.carry_out(scenario)


def test_a_node_that_is_behind_deletes_the_queue_that_is_there(world, monkeypatch):
    """It still knows the one before; deleting that again was said to be done, and the new one stayed."""
    behind = next(name for name in NAMES if name != world.leader(0))

    async def scenario(client):
        await client.create_queue("twice")
        view = world.nodes[behind].metadata
        await asyncio.sleep(1.0)
        old = view.queue("twice")
        await client.delete_queue("twice")
        await client.create_queue("twice")
        monkeypatch.setattr(view, "queue", lambda _name: old)
        url = f"raftq://{behind}:{CLIENT_PORT}"
        async with AsyncClient(url, outside=world.client_environment) as other:
            await other.delete_queue("twice")
        monkeypatch.undo()
        await asyncio.sleep(1.0)
        assert "twice" not in {queue.name for queue in await client.list_queues()}

    world.carry_out(scenario)
