"""A user with a grant on one subscription gets no byte of the queue's other messages."""

import asyncio
from itertools import count

import pytest
from support.secured_world import SecuredWorld
from support.server_world import NAMES

from raftq.base import batch
from raftq.base.batch.returned import marker_for
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.client.transport.connection import Connection

NUMBERS = count()
OTHER = b"SOUTH"
"""In the body, key and headers of each message that is not the user's."""


@pytest.fixture(scope="module")
def world():
    with SecuredWorld(groups=2) as world:
        world.add_user("north", receive="*~north")
        world.add_user("whole", receive="*")
        yield world
        assert world.failures == []


@pytest.fixture
def batches(monkeypatch):
    """The bytes of the batches that nodes send to clients, uncompressed."""
    found, take = [], Connection._take

    def record(connection, frame):
        body = bytes(frame.body)
        start = body.find(batch.MAGIC)
        while start >= 0:
            size = batch.HEADER_BYTES + int.from_bytes(body[start + 12 : start + 16], "little")
            found.append(batch.Batch(body[start : start + size]))
            start = body.find(batch.MAGIC, start + size)
        take(connection, frame)

    monkeypatch.setattr(Connection, "_take", record)
    return found


def shows_others(batches):
    assert batches
    return any(OTHER in bytes(each.data) for each in batches)


def body(name, number):
    return f"{name} {number} ".encode() * 40


async def send_mixed(client, queue):
    names = ["north", "SOUTH"] * 4
    bodies = [body(name, number) for number, name in enumerate(names)]
    await client.send_many(queue, bodies, keys=bodies, headers=[{"to": name} for name in names])
    return bodies[::2]


def new_topic(world, **options):
    async def create(client):
        await client.create_queue(name, **options)
        await client.subscribe(name, "north", filter={"to": "north"})
        await client.subscribe(name, "south")

    name = f"topic{next(NUMBERS)}"
    world.call(create)
    return name


async def by_receive(client, queue):
    return await client.receive(queue, subscription="north", max_messages=10, wait=5)


async def by_lease(client, queue):
    return [each.message for each in await client.lease(queue, subscription="north", max_messages=10)]


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
@pytest.mark.parametrize("take", [by_receive, by_lease])
def test_only_a_grant_on_the_queue_gets_whole_batches(world, batches, compression, take):
    for user in ("north", "whole"):
        queue = new_topic(world, compression=compression)
        own = world.call(lambda client, queue=queue: send_mixed(client, queue))
        batches.clear()
        taken = world.call(lambda client, queue=queue: take(client, queue), user)
        assert [each.body for each in taken] == own
        assert shows_others(batches) == (user == "whole")
        assert any(each.header.producer for each in batches) == (user == "whole")


@pytest.mark.parametrize("node", NAMES)
def test_a_waiting_receive_gets_only_its_own_from_any_node(world, batches, node):
    queue = new_topic(world)
    world.call(lambda client: client.unsubscribe(queue, "south"))

    async def wait_and_send(admin):
        async with world.client("north", node=node) as north:
            waiting = asyncio.ensure_future(by_receive(north, queue))
            await asyncio.sleep(1)
            own = await send_mixed(admin, queue)
            assert [each.body for each in await waiting] == own

    world.call(wait_and_send)
    assert not shows_others(batches)


def test_priorities_and_a_late_start_inside_a_batch(world, batches):
    async def fill(client):
        await client.create_queue("late", retain="log", priorities=2, compression="lz4")
        bodies = [body(name, 0) for name in ("SOUTH", "low", "high", "low again")]
        await client.send_many("late", bodies, priority=[0, 0, 1, 0])
        await client.subscribe("late", "north", start=1)
        return [bodies[2], bodies[1], bodies[3]]

    own = world.call(fill)
    assert [each.body for each in world.call(lambda client: by_receive(client, "late"), "north")] == own
    assert not shows_others(batches)


def test_a_receive_that_is_relayed_after_a_move(world, batches):
    queue = new_topic(world)

    async def move_and_receive(admin):
        async with world.client("north") as north, north.transaction() as transaction:
            first = await send_mixed(admin, queue)
            taken = await transaction.receive(queue, subscription="north", max_messages=10, wait=5)
            [partition] = (await admin.describe_queue(queue)).partitions
            await admin.cluster.move_partition(queue, 0, 3 - partition.group)
            second = await send_mixed(admin, queue)
            taken += await transaction.receive(queue, subscription="north", max_messages=10, wait=5)
            assert [each.body for each in taken] == first + second

    world.call(move_and_receive)
    assert not shows_others(batches)


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_a_dead_letter_is_listed_alone(world, batches, compression):
    queue = new_topic(world, compression=compression, delivery_limit=1)
    own = world.call(lambda client: send_mixed(client, queue))

    async def fail(client):
        await client.nack(await by_receive(client, queue))
        return await client.dead_letters(queue, subscription="north")

    assert [each.body for each in world.call(fail, "north")] == own
    assert not shows_others(batches)


@pytest.mark.parametrize("take", [by_receive, by_lease])
def test_a_dead_letter_returned_for_another_subscription_is_withheld(world, batches, take):
    queue, time_us = f"returned{next(NUMBERS)}", 1_700_000_000_000_000

    async def fill(client):
        await client.create_queue(queue, retain="log")
        await client.subscribe(queue, "south")
        marker = {RETURNED_HEADER: marker_for("south", queue=queue, time_us=time_us), "to": "SOUTH"}
        await client.send(queue, OTHER, key=OTHER, headers=marker, timestamp=time_us / 1e6)
        await client.send(queue, b"own")
        await client.subscribe(queue, "north", start="earliest")  # Only now, so that the group discards nothing.

    world.call(fill)
    assert [each.body for each in world.call(lambda client: take(client, queue), "north")] == [b"own"]
    assert not shows_others(batches)
    assert not any(b"south" in bytes(each.data) for each in batches)
    assert world.call(lambda client: client.describe_queue(queue)).subscriptions["north"].settled == 1
