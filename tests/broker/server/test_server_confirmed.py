"""What a call has confirmed holds, as clients see it on a simulated cluster."""

import asyncio
from contextlib import suppress

import pytest
from support.replacing import ask, wiped
from support.server_world import ServerCluster

from raftq import RaftqError
from raftq.base.wire import requests


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        yield world


async def stored(client):
    return [message.body async for message in client.reader("q", follow=False)]


@pytest.mark.parametrize("acks", ["quorum", "leader", "none"])
@pytest.mark.parametrize("victim", [0, 1])
def test_the_loss_of_a_follower_loses_no_send(world, acks, victim):
    leader = world.leader(1)
    followers = [name for name in world.names if name != leader]
    bodies = [b"%d" % number for number in range(6)]

    async def scenario(client):
        await client.create_queue("q", partitions=1)
        for body in bodies[:3]:
            await client.send("q", body, acks=acks)
        world.kill(followers[victim])
        for body in bodies[3:]:
            await client.send("q", body, acks=acks)
        await asyncio.sleep(1)
        assert await stored(client) == bodies

    world.carry_out(scenario)


@pytest.mark.parametrize("acks", ["quorum", "leader", "none"])
def test_the_loss_of_a_follower_loses_no_send_that_went_through_it(world, acks):
    leader = world.leader(1)
    victim, witness = (name for name in world.names if name != leader)
    mode = requests.ACKS_NAMES.index(acks)
    client = world.connect(victim)
    queue = client.create("q", partitions=1)
    client.publish(queue, [b"forwarded"], acks=mode)
    acknowledged = [b"forwarded"]
    world.fabric.partition([victim], [leader, witness])
    with suppress(RaftqError):
        client.publish(queue, [b"held up"], acks=mode)
        acknowledged.append(b"held up")
    world.kill(victim)

    async def scenario(client):
        await asyncio.sleep(1)
        assert await stored(client) == acknowledged, "an acknowledged send is lost"

    world.carry_out(scenario)


def chains_of_receipts(*bodies):
    """Send to a new cluster. Its seed is fixed, so that all but the bodies is the same in each."""

    async def scenario(client):
        await client.create_queue("q", partitions=1)
        return [(await client.send("q", body)).chain for body in bodies]

    with ServerCluster("n1", groups=1) as world:
        return world.carry_out(scenario)


@pytest.mark.parametrize("size", [1, 10_000])
def test_a_receipts_hash_depends_on_its_message_and_on_all_before(size):
    first, second, other, last = (letter * size for letter in (b"a", b"b", b"x", b"c"))
    original = chains_of_receipts(first, second, last)
    changed = chains_of_receipts(first, other, last)
    assert changed[0] == original[0]
    assert changed[1] != original[1], "another message has the same hash"
    assert changed[2] != original[2], "another past has the same hash"


def test_an_ack_that_has_returned_outlives_its_leader(world):
    leader = world.leader(1)

    async def scenario(client):
        await client.create_queue("q", partitions=1)
        await client.send("q", b"once")
        [message] = await client.receive("q", wait=5)
        world.isolate(leader)
        await message.ack()
        world.kill(leader)
        again = await client.receive("q", wait=40)
        assert not again, "an acknowledged message has come back"

    world.carry_out(scenario)


def test_auto_ack_yields_no_message_that_it_cannot_acknowledge(world):
    async def scenario(client):
        await client.create_queue("q", partitions=1)
        await client.send_many("q", [b"first", b"prefetched"])
        async with client.consumer("q", auto_ack=True, prefetch=10) as consumer:
            assert (await anext(consumer)).body == b"first"
            await asyncio.sleep(1)
            world.fabric.partition(["client"], world.names)
            following = asyncio.ensure_future(anext(consumer))
            await asyncio.sleep(2)
            was_early = following.done()
            world.fabric.heal()
            assert (await following).body == b"prefetched"
        assert not was_early, "a message was yielded before its ack"

    world.carry_out(scenario)


def test_a_replacement_is_confirmed_only_with_a_quorum(world):
    leader = world.leader(0)
    victim, witness = (name for name in world.names if name != leader)
    wiped(world, victim)
    world.run(2)
    client = world.connect(leader)
    world.isolate(witness)
    with pytest.raises(RaftqError) as raised:
        client.try_control(do="replace_node", name=victim)
    assert raised.value.outcome == "unknown"
    world.fabric.heal()
    assert ask(world, victim)["groups"] == [0, 1]


def test_a_body_that_rots_on_the_leader_is_read_as_it_was_sent(world):
    leader = world.leader(1)
    disk = world.machines[leader].disk
    body = b"a body that rots"

    async def scenario(client):
        await client.create_queue("q", partitions=1)
        await client.send("q", body)
        await asyncio.sleep(5)
        [path] = [path for path in disk.paths() if body in disk.contents(path)]
        disk.flip_bit(path, disk.contents(path).index(body))
        assert await stored(client) == [body]

    world.carry_out(scenario)
