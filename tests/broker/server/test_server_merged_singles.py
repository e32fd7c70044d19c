"""A leader merges singles for consumers and readers, and for nobody else."""

import pytest
from support.server_world import NAMES, ServerCluster, read_bodies

from raftq.base import batch
from raftq.base.wire import read_requests
from raftq.base.wire.frames import FrameKind

MESSAGES = 12
BODIES = [b"single number %02d" % number for number in range(MESSAGES)]


@pytest.fixture
def world():
    with ServerCluster(groups=1) as world:
        world.carry_out(send_singles)
        yield world


async def send_singles(client):
    await client.create_queue("log", partitions=1, retain="log")
    for number, body in enumerate(BODIES):
        key = b"key" if number % 2 else None
        await client.send("log", body, key=key, headers={"n": number} if number % 3 else None)


def fields(message):
    log_time = message.source.log_time_us(message.offset)
    return message.offset, message.body, message.key, message.headers, message.timestamp, log_time


async def read(client):
    return [message async for message in client.reader("log", follow=False)]


async def receive(client):
    return await client.receive("log", max_messages=MESSAGES)


def queue_of(world):
    (queue,) = (each for each in world.connect().control(do="list_queues", after=-1)["queues"] if each["name"] == "log")
    return queue


@pytest.mark.parametrize("get", [read, receive])
def test_consumers_and_readers_get_one_batch_with_what_was_stored(world, get):
    expected = []
    for _, offset, log_time, data in world.connect().read(queue_of(world)).batches:
        one = batch.Batch(data)
        assert one.header.producer
        expected.append((offset, *one.bodies(), *one.keys(), *one.headers(), one.times[0] / 1e6, log_time))
    assert len({log_time for *_, log_time in expected}) == MESSAGES
    messages = world.carry_out(get)
    assert list(map(fields, messages)) == expected
    assert {message.source.batch.count for message in messages} == {MESSAGES}


@pytest.mark.parametrize(("is_leader_old", "batches"), [(False, 1), (True, MESSAGES)])
def test_a_node_does_not_ask_a_leader_of_the_last_release_to_merge(world, is_leader_old, batches):
    queue, leader = queue_of(world), world.leader(1)
    follower = next(name for name in NAMES if name != leader)
    if is_leader_old:
        world.nodes[follower].host.links.of_last_release.add(leader)
    wire = world.connect(follower)
    request = read_requests.ReadRequest(queue["id"], 0, 0, 100_000, 0, merges=True)
    reply = read_requests.decode_batches(wire.answer(FrameKind.READ, *read_requests.encode_read(request))[1])
    assert (len(reply.batches), read_bodies(reply)) == (batches, BODIES)
    assert len(wire.receive(wire.open_session(1), queue, merges=True).batches) == batches


def test_a_single_that_rots_inside_a_run_is_not_merged_but_repaired(world):
    world.run(1)
    leader, body = world.leader(1), BODIES[5]
    disk = world.machines[leader].disk
    [path] = [each for each in disk.paths() if body in disk.contents(each)]
    disk.flip_bit(path, disk.contents(path).index(body))
    assert [each.body for each in world.carry_out(read)] == BODIES
    world.until(lambda: any(body in disk.contents(each) for each in disk.paths()), 60)
